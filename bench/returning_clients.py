"""Measures how 1,000 SDK clients, each with one registration, return after an outage that is longer than their TTL.

All three nodes are killed and restarted. Times count from the first put that succeeds afterwards. The clients run in
four processes on the same machine, and use about half of its CPU time.

With --idle, there is no outage. The result is the number of cores that the nodes and the clients use meanwhile.
"""

import argparse
import asyncio
import gc
import logging
import multiprocessing
import resource
import sys
import time
from collections.abc import Iterator, MutableSequence, Sequence
from contextlib import contextmanager, suppress
from typing import cast

import uvloop

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.comparison import OSTRAKA, Rounds, Sample
from ostraka import Client, aio
from ostraka.errors import OstrakaError

LOAD = "outage"
CONFIRMED = "confirmed"
SECONDS = "seconds"
EXPIRED = "expired"
LONGEST_PUT = "longest put s"
IDLE_LOAD = "idle"
NODE_CORES = "cores of the nodes"
CLIENT_CORES = "cores of the clients"

PROCESSES = 4
RENEWALS_PER_TTL = 3
PREFIX = "services/"
REPORT_INTERVAL_S = 0.5
PUT_INTERVAL_S = 0.1
STEP_S_MAX = 60.0


async def _register(endpoints: list[str], numbers: range, ttl: float, flags: MutableSequence[int]) -> None:
    """Create one client for each number, and keep its flag equal to `Registration.registered`."""
    registrations = {}
    began = time.perf_counter()
    for number in numbers:
        # Separate programs renew at different times. Renewals that arrive together would share entries by themselves.
        await asyncio.sleep(began + ttl / RENEWALS_PER_TTL * number / numbers.stop - time.perf_counter())
        registrations[number] = await aio.Client(endpoints).register(f"{PREFIX}{number}", "address", ttl=ttl)

    parent = multiprocessing.parent_process()
    while parent is not None and parent.is_alive():
        for number, registration in registrations.items():
            flags[number] = registration.registered
        await asyncio.sleep(REPORT_INTERVAL_S)


def _run_clients(endpoints: list[str], numbers: range, ttl: float, flags: MutableSequence[int]) -> None:
    logging.disable()
    # A collection would pause hundreds of clients that stand for separate programs.
    gc.set_threshold(200_000, 50, 1000)
    uvloop.run(_register(endpoints, numbers, ttl, flags))


@contextmanager
def _fleet(endpoints: list[str], count: int, ttl: float) -> Iterator[Sequence[int]]:
    """Run the clients, and yield a flag for each, which is 1 while it knows that it is registered."""
    context = multiprocessing.get_context("spawn")
    flags = context.RawArray("b", count)
    processes = [
        context.Process(target=_run_clients, args=(endpoints, range(first, count, PROCESSES), ttl, flags))
        for first in range(PROCESSES)
    ]
    for process in processes:
        process.start()
    try:
        yield cast(Sequence[int], flags)
    finally:
        for process in processes:
            process.kill()
            process.join()


def _put_until_registered(client: Client, flags: Sequence[int]) -> Sample:
    """Put a key repeatedly until all clients are registered, or for `STEP_S_MAX`."""
    began = time.perf_counter()
    longest_s = 0.0
    while (confirmed := sum(flags)) < len(flags) and (sent := time.perf_counter()) < began + STEP_S_MAX:
        with suppress(OstrakaError):  # A timeout appears as the longest put.
            client.put("other", "")
        longest_s = max(longest_s, time.perf_counter() - sent)
        time.sleep(PUT_INTERVAL_S)
    return {CONFIRMED: confirmed, SECONDS: time.perf_counter() - began, LONGEST_PUT: longest_s}


def _revisions(client: Client) -> set[tuple[bytes, int]]:
    return {(each.key, each.create_revision) for each in client.range(prefix=PREFIX)}


def _outage(cluster: Cluster, client: Client, flags: Sequence[int], ttl: float) -> Sample:
    before = _revisions(client)
    with clusters.killed(cluster, *cluster.pids):
        time.sleep(ttl + 1)

    client.put("other", "")
    sample = _put_until_registered(client, flags)
    return {**sample, EXPIRED: len(before - _revisions(client))}


def _idle(cluster: Cluster, seconds: float) -> Sample:
    def clients_s() -> float:
        return sum(machine.cpu_s(process.pid) for process in multiprocessing.active_children() if process.pid)

    nodes_before_s = cluster.cpu_s()
    clients_before_s = clients_s()
    time.sleep(seconds)
    return {
        NODE_CORES: (cluster.cpu_s() - nodes_before_s) / seconds,
        CLIENT_CORES: (clients_s() - clients_before_s) / seconds,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.returning_clients", description=__doc__)
    parser.add_argument("--clients", type=int, default=1000, help="number of clients (default: %(default)s)")
    parser.add_argument("--ttl", type=float, default=10.0, help="TTL in seconds (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: %(default)s)")
    parser.add_argument("--idle", type=float, metavar="SECONDS", help="measure the CPU time of idle rounds this long")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    load = IDLE_LOAD if options.idle else LOAD
    rounds: Rounds = {}
    with clusters.temporary() as cluster:
        endpoints = cluster.endpoints.split(",")
        with _fleet(endpoints, options.clients, options.ttl) as flags, Client(endpoints, timeout=STEP_S_MAX) as client:
            for number in range(1, options.rounds + 1):
                if _put_until_registered(client, flags)[CONFIRMED] < options.clients:
                    sys.exit(f"The clients did not register within {STEP_S_MAX:g} s: use fewer, or a longer TTL.")
                time.sleep(options.ttl)  # The clients open their watches and readmit the nodes meanwhile.
                sample = _idle(cluster, options.idle) if options.idle else _outage(cluster, client, flags, options.ttl)
                print(f"{load} {number}: {sample}", file=sys.stderr)
                comparison.record(rounds, OSTRAKA, sample)
    comparison.publish(options, {load: rounds})


if __name__ == "__main__":
    main()
