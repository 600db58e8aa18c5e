"""Measures the replacement of a node that holds many keys, and its effect on other requests.

An open loop of puts and gets runs before and during `ostraka node replace`. Its latencies count from each request's
scheduled start, so the longest one is an upper bound of the pause in which a group changes its voters. The replaced
node is either the running leader of the shard, or a follower that has stopped responding. Each replacement starts from
the same files, with new processes.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from time import perf_counter

from bench import clusters, comparison, machine, processes
from bench.clusters import Cluster
from bench.interval import summarize
from bench.workload import Workload
from ostraka._devcluster.launcher import Launcher
from ostraka._devcluster.plan import CLUSTER, REPLICA_PORTS
from ostraka._devcluster.ports import HOST, reserved
from ostraka.aio import Client

OSTRAKA = str(Path(sys.executable).with_name("ostraka"))
NEW_NODE = "n4"
CASES = ("running leader", "dead follower")
WARM_UP_S = 10.0
"""Within this time the new node becomes pending, and the SDK stops sending requests to a dead node."""
BEFORE_S = 15
REPLACEMENT_S_MAX = 1800


def measure(cluster: Cluster, case: str, workload: Workload) -> dict[str, float]:
    """Replace one node under `workload`, and return the figures."""
    endpoints = cluster.endpoints.split(",")
    leader = endpoints.index(asyncio.run(_leader_address(endpoints)))
    old = leader if case == CASES[0] else (leader + 1) % len(endpoints)
    pids = cluster.pids
    others = [endpoint for number, endpoint in enumerate(endpoints) if number != old]
    with ExitStack() as stack:
        if old != leader:
            stack.enter_context(_frozen(pids.pop(old)))
        new = stack.enter_context(_joining_node(cluster, others[0]))
        seconds = stack.enter_context(closing(processes.run(others, workload, filling=False)))
        before = summarize(islice(seconds, BEFORE_S))
        command = [OSTRAKA, f"--endpoints={','.join(others)}", "node", "replace", f"n{old + 1}", NEW_NODE]
        command.append(f"--wait-timeout={REPLACEMENT_S_MAX}")
        began = perf_counter()
        replacing = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr))
        stack.callback(replacing.kill)
        intervals = []
        while replacing.poll() is None:
            intervals.append(next(seconds))
        took_s = perf_counter() - began
        if replacing.returncode:
            raise processes.LoadFailed(f"`ostraka node replace` exited with {replacing.returncode}")
        during = summarize(intervals)
        return {
            "took s": round(took_s),
            "p99 before ms": round(before.p99_ms, 1),
            "p99 during ms": round(during.p99_ms, 1),
            "p99 ratio": round(during.p99_ms / before.p99_ms, 1),
            "longest before ms": round(before.max_ms),
            "longest during ms": round(during.max_ms),
            "errors": during.errors,
            "peak MiB, existing nodes": max(map(machine.peak_mib, pids)),
            "peak MiB, new node": machine.peak_mib(new.pid),
        }


async def _leader_address(endpoints: list[str]) -> str:
    async with Client(endpoints) as client:
        return (await client.shards()).shards[0].leader_address


@contextmanager
def _frozen(pid: int) -> Iterator[None]:
    """Make a node unresponsive, as if its host had failed. `ostraka dev` would restart a node that was killed."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def _joining_node(cluster: Cluster, endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a new node, which asks the node at `endpoint` to admit it."""
    command = [OSTRAKA, "serve", f"--cluster={CLUSTER}", f"--node={NEW_NODE}", f"--data-dir={cluster.data / NEW_NODE}"]
    command.append(f"--join={HOST}:{int(endpoint.rpartition(':')[2]) + REPLICA_PORTS}")
    with reserved(3) as ports, closing(Launcher()) as launcher:
        listeners = zip(("client", "replica", "http"), ports, strict=True)
        command += [f"--listen-{kind}={HOST}:{port}" for kind, port in listeners]
        yield launcher.start(command, os.environ, cluster.data / f"{NEW_NODE}.log")


def main() -> None:
    parser = comparison.parser("replace_node", __doc__, rounds=3)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys (default: %(default)s)")
    parser.add_argument("--rate", type=float, default=200, help="requests per second (default: %(default)s)")
    options = parser.parse_args()
    workload = Workload(
        mix={"put": 1, "get": 1},
        keys=options.keys,
        rate_per_s=options.rate,
        callers=500,
        warm_up_seconds=WARM_UP_S,
        seconds=BEFORE_S + 2 * REPLACEMENT_S_MAX,
    )
    print(machine.describe(), file=sys.stderr)
    rounds: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="ostraka-replace-") as temporary:
        filled, copy = Path(temporary) / "filled", Path(temporary) / "copy"
        with clusters.running(clusters.ostraka(), filled) as cluster:
            cluster.fill(options.keys)
        for case in CASES * options.rounds:
            shutil.copytree(filled, copy)
            os.sync()  # Otherwise the kernel would write the copy to disk during the measurement.
            with clusters.running(clusters.ostraka(), copy) as cluster:
                figures = measure(cluster, case, workload)
            shutil.rmtree(copy)
            print(f"{case}: {figures}", file=sys.stderr)
            for name, value in figures.items():
                rounds.setdefault(f"{case}, {name}", []).append(value)
    print(json.dumps({"keys": options.keys, "requests/s": round(options.rate), **rounds}))


if __name__ == "__main__":
    main()
