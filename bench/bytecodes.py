"""Counts the work of a lone put, get and transaction: Python calls, bytecodes, frames, iterations, syncs and timers.

Unlike CPU time, the counts do not depend on the machine or its load, so they show a change of 1 % on the request path.
They ignore the work of C code. One caller calls a cluster of three nodes, so batches are not covered. The nodes' clocks
are stopped during the measurement, which leaves out periodic work such as heartbeats. `timers` counts the timers that
are set. Another checkout needs no .venv, but it must run with the packages of this one:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.bytecodes ../before
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import runpy
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple
from unittest.mock import patch

import grpc

import ostraka
import ostraka.aio
from ostraka import txn
from ostraka._util import clock
from ostraka.testing._devcluster.plan import CLUSTER, Node, node_toml, plan
from ostraka.v1 import kv_pb2
from ostraka_server.wire import etcd_pb2

ROOT = Path(__file__).parent.parent
NODES = 3
WARM_UP_CALLS = 15
TIMEOUT_S = 60
SETTLE_S = 2.0
"""The time for which the nodes run after the setup, until no follower counts as serving reads."""
POLL_SLICE_S = 0.2
KEY, VALUE = b"key", b"value"

EVENTS = {
    "frames": "peers.frames:seal",
    "iterations": "driver.schedule:Schedule.start_iteration",
    "syncs": "driver.driver:Driver._flush_log",
    "timers": "_util.clock:BootClock.call_at",
}
"""The function that is called once for each event of a kind. Only the end of its name is the same in all releases."""

type Request = Callable[[], object]


class Work(NamedTuple):
    """The calls and the bytecode instructions of each function, which is named `module:function`.

    Resuming a generator or a coroutine counts as a call.
    """

    calls: Counter[str]
    bytecodes: Counter[str]
    requests: int = 1
    """The number of requests that have caused this work."""

    @property
    def totals(self) -> dict[str, float]:
        """The counts per request."""
        events = {name: self._calls_of(function) for name, function in EVENTS.items()}
        totals = {"calls": self.calls.total(), "bytecodes": self.bytecodes.total(), **events}
        return {name: round(total / self.requests, 1 if name in EVENTS else None) for name, total in totals.items()}

    def _calls_of(self, ending: str) -> int:
        return sum(count for function, count in self.calls.items() if function.endswith(ending))

    def by_package(self) -> Work:
        packages = Work(Counter(), Counter(), self.requests)
        for function, calls in self.calls.items():
            parts = function.partition(":")[0].split(".")
            package = ".".join(parts[1:3]) if parts[0] == "ostraka_server" else parts[0]
            packages.calls[package] += calls
            packages.bytecodes[package] += self.bytecodes[function]
        return packages


class Meter:
    """Counts the work of one process, from the first call of `take` on."""

    def __init__(self) -> None:
        self._work: Work | None = None

    def install(self) -> None:
        """Trace the calling thread, and the threads that start later."""
        threading.settrace(self._enter)
        sys.settrace(self._enter)

    def take(self) -> Work:
        """Return the work since the previous call."""
        fresh = Work(Counter(), Counter())
        work = self._work or fresh
        self._work = fresh
        # The copies are atomic, and a function that is still running may add to the originals.
        return Work(Counter(dict(work.calls)), Counter(dict(work.bytecodes)))

    def _enter(self, frame: FrameType, event: str, argument: object) -> Any:
        if self._work is None or frame.f_globals is globals():
            return None
        function = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"
        self._work.calls[function] += 1
        bytecodes = self._work.bytecodes

        def count(frame: FrameType, event: str, argument: object) -> Any:
            if event == "opcode":
                bytecodes[function] += 1
            return count

        frame.f_trace = count
        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        return count


class Brake:
    """Stops the clocks and timers of a process. It must be created before them."""

    def __init__(self) -> None:
        self._stopped_at: float | None = None
        self._read = clock.BootClock()._read
        create = clock.BootClock.__init__
        fire = clock._Alarm._fire

        def create_stoppable(created: clock.BootClock) -> None:
            create(created)
            created._read = lambda: self._stopped_at or self._read()

        def fire_unless_stopped(alarm: clock._Alarm) -> None:
            if self._stopped_at is None:
                fire(alarm)

        patch.object(clock.BootClock, "__init__", create_stoppable).start()
        patch.object(clock._Alarm, "_fire", fire_unless_stopped).start()

    def stop(self) -> None:
        self._stopped_at = self._stopped_at or self._read()


class MeteredCluster:
    """Nodes that report their work through pipes."""

    def __init__(self, nodes: Sequence[Node], pipes: Sequence[Connection]) -> None:
        self.nodes = nodes
        self._pipes = pipes

    def take(self) -> Work:
        """Return the work of all nodes since the previous call. The first call stops their clocks."""
        total = Work(Counter(), Counter())
        for pipe in self._pipes:
            pipe.send(None)
        for pipe in self._pipes:
            calls, bytecodes, _ = pipe.recv()
            total.calls.update(calls)
            total.bytecodes.update(bytecodes)
        return total


@contextmanager
def _running_cluster() -> Iterator[MeteredCluster]:
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        nodes = plan(NODES, Path(directory), 0, etcd=True)
        pipes = []
        for node in nodes:
            node.directory.mkdir()
            node.config_file.write_text(node_toml(node, nodes, CLUSTER))
            here, there = context.Pipe()
            process = context.Process(target=_serve, args=(node.config_file, there))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(here)
        yield MeteredCluster(nodes, pipes)


def _serve(config_file: Path, pipe: Connection) -> None:
    meter = Meter()
    brake = Brake()

    def report() -> None:
        while True:
            pipe.recv()
            brake.stop()
            pipe.send(tuple(meter.take()))

    threading.Thread(target=report, daemon=True).start()  # It starts first, so that it is not traced.
    meter.install()

    # The timeout keeps a slow machine from causing an election, which could not end once the clocks have stopped.
    sys.argv[1:] = "serve", f"--config={config_file}", "--logging-level=error", "--paxos-election-timeout-ms=3000"
    runpy.run_module("ostraka", run_name="__main__")


def _sdk_requests(client: ostraka.Client | ostraka.aio.Client) -> dict[str, Request]:
    return {
        "put": partial(client.put, KEY, VALUE),
        "txn": partial(client.txn, [txn.value(KEY) == VALUE], then=[txn.Put(KEY, VALUE)]),
        "get": partial(client.get, KEY),
    }


def _rpc(channel: grpc.Channel, path: str, request: Any) -> Request:
    return partial(channel.unary_unary(path), request.SerializeToString(), timeout=TIMEOUT_S, wait_for_ready=True)


def _unary_requests(channel: grpc.Channel) -> dict[str, Request]:
    service = kv_pb2.DESCRIPTOR.services_by_name["KV"].full_name
    return {
        "put": _rpc(channel, f"/{service}/Put", kv_pb2.PutRequest(key=KEY, value=VALUE)),
        "get": _rpc(channel, f"/{service}/Get", kv_pb2.GetRequest(key=KEY)),
    }


def _etcd_requests(channel: grpc.Channel) -> dict[str, Request]:
    put = etcd_pb2.PutRequest(key=KEY, value=VALUE)
    exists = etcd_pb2.Compare(key=KEY, result=etcd_pb2.Compare.GREATER, version=0)
    update = etcd_pb2.TxnRequest(compare=[exists], success=[etcd_pb2.RequestOp(request_put=put)])
    return {
        "put": _rpc(channel, "/etcdserverpb.KV/Put", put),
        "txn": _rpc(channel, "/etcdserverpb.KV/Txn", update),
        "get": _rpc(channel, "/etcdserverpb.KV/Range", etcd_pb2.RangeRequest(key=KEY)),
    }


async def _measure(cluster: MeteredCluster, calls: int, only: str) -> dict[str, Work]:
    found: dict[str, Work] = {}
    own = Meter()

    async def measure(rows: Mapping[str, Request], count: Callable[[Request], Awaitable[Work]]) -> None:
        # Writes come first, because a follower that has served a read then receives every entry immediately.
        for name in sorted(rows, key=lambda name: " get" in name):
            if only in name:
                await _repeat(rows[name], WARM_UP_CALLS)
                found[name] = await count(rows[name])

    async def on_nodes(request: Request) -> Work:
        cluster.take()
        await _repeat(request, calls)
        return cluster.take()._replace(requests=calls)

    async def in_sdk(request: Request) -> Work:
        """Return the work of an undisturbed call. Timers, background tasks and slow replies add to some calls."""
        samples = []
        for _ in range(calls):
            own.take()
            await _repeat(request, 1)
            samples.append(own.take())
        return min(samples, key=lambda work: work.bytecodes.total())

    leader, follower = await _prepare(cluster)
    with ExitStack() as stack:
        addresses = leader.endpoint, leader.etcd_address, follower.etcd_address
        unary, at_leader, at_follower = (stack.enter_context(grpc.insecure_channel(str(each))) for each in addresses)
        async with ostraka.aio.Client(leader.endpoint, timeout=TIMEOUT_S) as client:
            rows = {
                **_named("nodes: SDK {}", _sdk_requests(client)),
                **_named("nodes: unary {} at the leader", _unary_requests(unary)),
                **_named("nodes: etcd {} at the leader", _etcd_requests(at_leader)),
                **_named("nodes: etcd {} at a follower", _etcd_requests(at_follower)),
            }
            await measure(rows, on_nodes)
            own.install()
            await measure(_named("asyncio SDK: {}", _sdk_requests(client)), in_sdk)

    # A blocking call polls its socket in slices, so a slow machine would add calls to every sample.
    long_slices = patch("ostraka._transport.loan.SLICE_S", POLL_SLICE_S)
    with long_slices, ostraka.Client(leader.endpoint, timeout=TIMEOUT_S) as blocking:
        await measure(_named("blocking SDK: {}", _sdk_requests(blocking)), in_sdk)
    return found


async def _prepare(cluster: MeteredCluster) -> tuple[Node, Node]:
    """Enable etcd's API, stop the clocks, and return the leader and a follower of the only shard."""
    async with ostraka.aio.Client([node.endpoint for node in cluster.nodes], timeout=TIMEOUT_S) as client:
        await client.init_cluster()
        await client.enable_etcd(b"")
        await client.put(KEY, VALUE)
        await asyncio.sleep(SETTLE_S)
        leader_address = (await client.shards()).shards[0].leader_address

    # The client may just have probed the followers, which would count as serving reads for as long as the clocks stand.
    await asyncio.sleep(SETTLE_S)
    cluster.take()
    leader, follower, _ = sorted(cluster.nodes, key=lambda node: node.endpoint != leader_address)
    return leader, follower


def _named(pattern: str, requests: Mapping[str, Request]) -> dict[str, Request]:
    return {pattern.format(kind): request for kind, request in requests.items()}


async def _repeat(request: Request, times: int) -> None:
    for _ in range(times):
        if isinstance(result := request(), Awaitable):
            await result


def counts(calls: int, only: str = "") -> dict[str, Work]:
    """Return the work of each request whose name contains `only`, for the Ostraka that this process imports.

    The process stays traced.
    """
    with _running_cluster() as cluster:
        return asyncio.run(_measure(cluster, calls, only))


def counts_of(checkout: Path, calls: int, only: str) -> dict[str, Work]:
    """Return `counts` for the SDK and the server of a checkout, measured in a new process.

    That runs the checkout's own copy of this module, because it patches private modules, whose names can change.
    """
    sources = (str(checkout / each) for each in ("cli", "client", "server"))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sources)}
    command = [sys.executable, "-m", "bench.bytecodes", "--json", f"--calls={calls}", f"--only={only}"]
    found = json.loads(subprocess.check_output(command, cwd=checkout, env=environment))
    return {name: Work(Counter(work[0]), Counter(work[1]), work[2]) for name, work in found.items()}


def _print_totals(here: Mapping[str, Work], there: Mapping[str, Work]) -> None:
    columns = "calls", "bytecodes", *EVENTS
    print(f"{'here (there)' if there else '':32}" + "".join(f"{column:>15}" for column in columns))
    for name, work in here.items():
        cells = [f"{count} ({there[name].totals[key]})" if there else count for key, count in work.totals.items()]
        print(f"{name:32}" + "".join(f"{cell:>15}" for cell in cells))


def _print_parts(name: str, work: Work) -> None:
    print(f"\n{'calls':>6}{'bytecodes':>11}  {name}")
    for part in sorted(work.calls):
        print(f"{work.calls[part] / work.requests:6.1f}{work.bytecodes[part] / work.requests:11.0f}  {part}")


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.bytecodes", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("other", nargs="?", type=Path, help="another checkout to compare with")
    choice.add_argument("--json", action="store_true", help="print the counts of each function as a JSON object")
    parser.add_argument("--calls", type=int, default=100, help="the number of calls for each count (default: 100)")
    parser.add_argument("--only", default="", metavar="TEXT", help="measure only the rows whose name contains TEXT")
    parser.add_argument("--by", choices=("package", "function"), help="also list the parts of each row")
    options = parser.parse_args()
    if options.other and not (options.other / "client" / "ostraka").is_dir():
        parser.error(f"{options.other} is not a checkout of Ostraka")
    if options.calls < 1:
        parser.error(f"--calls must be at least 1; got {options.calls}")
    if options.json:
        print(json.dumps(counts(options.calls, options.only)))
        return

    here = counts_of(ROOT, options.calls, options.only)
    there = counts_of(options.other.resolve(), options.calls, options.only) if options.other else {}
    _print_totals(here, there)
    for name, work in here.items() if options.by else ():
        _print_parts(name, work.by_package() if options.by == "package" else work)


if __name__ == "__main__":
    main()
