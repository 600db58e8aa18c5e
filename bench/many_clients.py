"""Measures what 10,000 idle clients cost a node, and what happens when all of them reconnect at the same time.

Each case starts a three-node cluster with default settings, and connects all clients to the leader. A client that is
rejected tries again within a second. The watches all wait for one key, which is put once.
"""

import argparse
import asyncio
import base64
import gc
import json
import resource
import ssl
import sys
import tempfile
import urllib.request
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from time import perf_counter

import uvloop

from bench import clusters, comparison, machine, raw_clients
from bench.clusters import Cluster
from bench.comparison import OSTRAKA, Rounds, Sample
from bench.machine import cpu_s
from bench.raw_clients import WATCHED_KEY, WATCHED_VALUE, Kind, RawClient
from ostraka._transport.link import KEEPALIVE_INTERVAL_S, TICK_S
from ostraka.aio import Client
from ostraka.testing._devcluster.plan import ETCD_HTTP_PORTS, ETCD_PORTS, HTTP_PORTS
from ostraka.testing._devcluster.ports import HOST

STEP_S_MAX = 180.0
BALANCING_S = 4.0

ATTEMPTS_MAX, TLS_ATTEMPTS_MAX = 4000, 200
"""The number of clients that connect concurrently. The node always has a queue of them.

The kernel's queue holds 4,096 by default, and this one process cannot complete more handshakes before they time out.
"""

_ELECTIONS = b"ostraka_group_elections_total"


@dataclass(frozen=True, slots=True)
class Case:
    """A kind of client, and the port to which it connects."""

    kind: Kind
    port_offset: int = 0
    has_tls: bool = False


CASES = {
    "connection": Case(raw_clients.CONNECTION),
    "sdk": Case(raw_clients.SDK),
    "sdk-tls": Case(raw_clients.SDK, has_tls=True),
    "watch": Case(raw_clients.WATCHER),
    "etcd-watch": Case(raw_clients.ETCD_WATCHER, ETCD_PORTS),
    "json-watch": Case(raw_clients.JSON_WATCHER, ETCD_HTTP_PORTS),
}


class Fleet:
    """The clients of one case."""

    def __init__(self, case: Case, port: int, tls: ssl.SSLContext | None) -> None:
        self.clients: list[RawClient] = []
        self.retries = 0
        self._attempts = asyncio.Semaphore(ATTEMPTS_MAX if tls is None else TLS_ATTEMPTS_MAX)
        self._port = port + case.port_offset
        self._random = Random()
        self._make = partial(RawClient, case.kind, raw_clients.header_block(case.kind), tls, HOST)

    async def reconnect(self, count: int) -> float:
        """Close all clients, connect `count` new ones at the same time, and return how long that took."""
        began = perf_counter()
        self.close()
        self.clients = await asyncio.wait_for(asyncio.gather(*(self._connect() for _ in range(count))), STEP_S_MAX)
        return perf_counter() - began

    async def ping(self, seconds: float) -> None:
        """Let each client ping as often as an idle SDK client does, evenly spread over time."""
        rate = len(self.clients) / (KEEPALIVE_INTERVAL_S + TICK_S)
        began = perf_counter()
        sent = 0
        while (elapsed := perf_counter() - began) < seconds:
            for number in range(sent, sent := round(rate * elapsed)):
                self.clients[number % len(self.clients)].ping()
            await asyncio.sleep(0.001)

    def close(self) -> None:
        """Reset all connections."""
        for client in self.clients:
            client.close()

    async def _connect(self) -> RawClient:
        while True:
            with suppress(ConnectionError):
                async with self._attempts:
                    _, client = await asyncio.get_running_loop().create_connection(self._make, HOST, self._port)
                    if await client.ready:
                        return client
                    client.close()
            self.retries += 1
            await asyncio.sleep(self._random.random())


async def measure(case: Case, cluster: Cluster, count: int, idle_s: float) -> Sample:
    """Return the figures of one case. Raises RuntimeError if a client loses its connection or a stream."""
    endpoints = cluster.endpoints.split(",")
    ca = cluster.data / "certs" / "ca.crt" if case.has_tls else None
    async with Client(endpoints, ca=ca, timeout=STEP_S_MAX) as client:
        await _until_balanced(endpoints, ca)
        leader = (await client.shards()).shards[0].leader_address
        pid = cluster.pid_of(leader)
        port = _port(leader)
        fleet = Fleet(case, port, _context("h2") if case.has_tls else None)
        await fleet.reconnect(1)  # The first client loads code, which must not count as the memory of the clients.
        elections = _elections(endpoints, ca)
        resident = _resident_kb(pid)
        await fleet.reconnect(count)
        used_s = cpu_s(pid)
        await (fleet.ping(idle_s) if case.kind is raw_clients.SDK else asyncio.sleep(idle_s))
        figures = {"idle CPU %": 100 * (cpu_s(pid) - used_s) / idle_s, "kB": (_resident_kb(pid) - resident) / count}
        if case.kind not in (raw_clients.CONNECTION, raw_clients.SDK):
            began = perf_counter()
            await (
                asyncio.to_thread(_put_with_etcd, port) if case.port_offset else client.put(WATCHED_KEY, WATCHED_VALUE)
            )
            await asyncio.wait_for(asyncio.gather(*(each.notified for each in fleet.clients)), STEP_S_MAX)
            figures["event s"] = perf_counter() - began
        if broken := sum(each.is_broken for each in fleet.clients):
            raise RuntimeError(f"{broken} clients have lost their connection or a stream")
        fleet.retries = 0
        figures |= {"reconnect s": await fleet.reconnect(count), "retries": fleet.retries}
        figures["elections"] = _elections(endpoints, ca) - elections
        fleet.close()
    return figures


async def _until_balanced(endpoints: list[str], ca: Path | None) -> None:
    """Wait until the leaders stop moving. Enabling etcd's API adds shards, and each transfer counts as an election."""
    before = -1
    while before != (before := _elections(endpoints, ca)):
        await asyncio.sleep(BALANCING_S)


def _port(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


def _context(protocol: str) -> ssl.SSLContext:
    """Return a context that verifies nothing, because the clients would otherwise need more CPU time than the node."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context


def _resident_kb(pid: int) -> float:
    return machine.memory_bytes(pid, "VmRSS") / 1000


def _elections(endpoints: list[str], ca: Path | None) -> int:
    total = 0
    for endpoint in endpoints:
        url = f"{'https' if ca else 'http'}://{HOST}:{_port(endpoint) + HTTP_PORTS}/metrics"
        with urllib.request.urlopen(url, timeout=STEP_S_MAX, context=_context("http/1.1")) as page:
            total += sum(round(float(line.split()[1])) for line in page if line.startswith(_ELECTIONS))
    return total


def _put_with_etcd(client_port: int) -> None:
    body = json.dumps(
        {"key": base64.b64encode(WATCHED_KEY).decode(), "value": base64.b64encode(WATCHED_VALUE).decode()}
    )
    url = f"http://{HOST}:{client_port + ETCD_HTTP_PORTS}/v3/kv/put"
    urllib.request.urlopen(url, body.encode(), STEP_S_MAX).close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.many_clients", description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="run only this case (may be repeated)")
    parser.add_argument("--clients", type=int, default=10_000, help="number of clients (default: %(default)s)")
    parser.add_argument("--idle-seconds", type=float, default=10.0, help="idle time (default: %(default)s)")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gc.set_threshold(1_000_000)
    loads: dict[str, Rounds] = {}
    for name in options.case or CASES:
        case = CASES[name]
        with tempfile.TemporaryDirectory(prefix="ostraka-clients-") as directory:
            system = clusters.ostraka()
            if case.port_offset:
                system = replace(clusters.etcd_api(system.load), port_offset=0)
            if case.has_tls:
                system = clusters.with_tls(system, Path(directory))
            with clusters.running(system, Path(directory)) as cluster:
                measured = uvloop.run(measure(case, cluster, options.clients, options.idle_seconds))
        print(name, measured, file=sys.stderr)
        comparison.record(loads.setdefault(name, {}), OSTRAKA, measured)
    comparison.publish(options, loads)


if __name__ == "__main__":
    main()
