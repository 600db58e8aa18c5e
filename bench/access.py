"""Measures what access control costs, and whether a rate limit protects other users.

One three-node cluster with TLS alternates between the modes `off` and `on`, so that both sides of a round have the same
leader and the same data. The cost is the CPU time of a put in the client and all nodes. It is measured with a policy of
three users, and again with 1,000 users and 10,000 grants, of which the measuring user has 1,000.

Then one user sends puts at a low rate, alone and while another user offers ten times its rate limit. The other user's
load generator is a separate process, which shares the machine's cores with the nodes.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from random import Random
from time import process_time

from bench import clusters, comparison, machine
from bench.cost import cpu_s
from bench.driver import Driver
from bench.histogram import Histogram
from bench.interval import Interval
from bench.processes import tune_gc
from bench.requests import requests
from bench.workload import Workload
from ostraka import Client, aio, tokens
from ostraka.clock import BootClock
from ostraka.v1 import access_pb2
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, AccessGrant, AccessMode, PolicyChange, Role

CALLERS = {"batched": 500, "single": 1}
USERS, GRANTS_PER_ROLE = 1_000, 10
ROLES_OF_THE_MEASURING_USER = 100
QUIET_RATE_PER_S = 200
LIMIT_PER_S = 500
OVERLOAD = 10
WARM_UP_S = 0.3
CHANGES_PER_REQUEST = 100
TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Caller:
    """What a client needs to connect as one user. Without a token, it is anonymous."""

    endpoints: list[str]
    ca: Path
    token: str | None = None

    def connect(self, timeout_s: float) -> aio.Client:
        return aio.Client(self.endpoints, ca=self.ca, token=self.token, timeout=timeout_s)


class Bench:
    """A running cluster with the users `admin`, `quiet` and `noisy`."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self._pids = cluster.pids
        self._anonymous = Caller(cluster.endpoints.split(","), cluster.data / "certs" / "ca.crt")
        self._admin, self._quiet, self._noisy = (replace(self._anonymous, token=tokens.generate()) for _ in range(3))
        self._change(
            [
                PolicyChange(grant=Role(name="admins", grants=[AccessGrant(permission=access_pb2.ADMIN)])),
                PolicyChange(grant=Role(name="load", grants=[_write("key")])),
                *_user("admin", "admins", self._admin.token),
                *_user("quiet", "load", self._quiet.token),
                *_user("noisy", "load", self._noisy.token),
                PolicyChange(edit_user=PolicyChange.EditUser(name="noisy", operations_per_s=LIMIT_PER_S)),
            ]
        )

    def enlarge_policy(self) -> None:
        """Add users who each have a token and a role of their own, and give some of those roles to `quiet`."""
        changes: list[PolicyChange] = []
        names = [f"app{number}" for number in range(USERS)]
        for name in names:
            grants = [_write(f"{name}/{number}/") for number in range(GRANTS_PER_ROLE)]
            changes += [PolicyChange(grant=Role(name=name, grants=grants)), *_user(name, name, tokens.generate())]
        roles = names[:ROLES_OF_THE_MEASURING_USER]
        self._change([*changes, PolicyChange(edit_user=PolicyChange.EditUser(name="quiet", add_roles=roles))])

    def cost_us(self, workload: Workload, mode: AccessMode.ValueType) -> float:
        """Return the CPU time of a put in this mode, in microseconds. In mode `off`, the client sends no token."""
        self._change([PolicyChange(set_mode=mode)])

        def used_s() -> float:
            return process_time() + sum(map(cpu_s, self._pids))

        async def measure() -> float:
            async with (self._quiet if mode == ACCESS_ON else self._anonymous).connect(TIMEOUT_S) as client:
                await _drive(client, replace(workload, seconds=WARM_UP_S))
                before_s = used_s()
                puts = _without_errors(await _drive(client, workload)).count
                return 1e6 * (used_s() - before_s) / puts

        return asyncio.run(measure())

    def latency(self, seconds: float, other: ProcessPoolExecutor, with_noise: bool) -> tuple[float, float]:
        """Return the quiet user's p99 latency in milliseconds, and the noisy user's successful puts per second."""
        self._change([PolicyChange(set_mode=ACCESS_ON)])
        quiet = Workload(mix={"put": 1}, rate_per_s=QUIET_RATE_PER_S, seconds=seconds, timeout_s=TIMEOUT_S)
        # The noise outlasts the measurement. With a caller for each request of one timeout, all requests are sent.
        offered = OVERLOAD * LIMIT_PER_S
        noisy = replace(quiet, rate_per_s=offered, callers=offered, timeout_s=1.0, seconds=seconds + 0.5)
        noise = other.submit(_run, self._noisy, noisy) if with_noise else None
        p99_ms = 1000 * _without_errors(_run(self._quiet, quiet)).at(0.99)
        return p99_ms, noise.result().latencies["put"].count / noisy.seconds if noise else 0.0

    def _change(self, changes: list[PolicyChange]) -> None:
        admin = self._admin
        with Client(admin.endpoints, ca=admin.ca, token=admin.token, timeout=TIMEOUT_S) as client:
            for start in range(0, len(changes), CHANGES_PER_REQUEST):
                client.access.change(*changes[start : start + CHANGES_PER_REQUEST])


def _write(prefix: str) -> AccessGrant:
    return AccessGrant(permission=access_pb2.WRITE, start=prefix.encode(), end=prefix.encode() + b"\xff")


def _user(name: str, role: str, token: str | None) -> Iterator[PolicyChange]:
    assert token
    yield PolicyChange(edit_user=PolicyChange.EditUser(name=name, add_roles=[role]))
    yield PolicyChange(add_token=PolicyChange.AddToken(user=name, hash=tokens.hash_of(token)))


async def _drive(client: aio.Client, workload: Workload) -> Interval:
    total = Interval()
    await Driver(client, workload, requests(workload, Random(0)), Random(1), BootClock()).run(total.add)
    return total


def _run(caller: Caller, workload: Workload) -> Interval:
    async def run() -> Interval:
        async with caller.connect(workload.timeout_s) as client:
            return await _drive(client, workload)

    return asyncio.run(run())


def _without_errors(interval: Interval) -> Histogram:
    """Return the latencies of the puts. Raises RuntimeError if any failed, because a rejected put is cheaper."""
    if interval.errors:
        raise RuntimeError(f"some puts failed: {dict(interval.errors)}")
    return interval.latencies["put"]


def _summary(name: str, pairs: Iterable[tuple[float, float]]) -> dict[str, object]:
    firsts, seconds = zip(*pairs, strict=True)
    ratios = [round(second / first, 3) for first, second in zip(firsts, seconds, strict=True)]
    medians = [round(statistics.median(each), 1) for each in (firsts, seconds)]
    print(f"{name}: {medians}, ratios {ratios}", file=sys.stderr, flush=True)
    return {
        name: medians,
        f"{name}, ratio": round(statistics.median(ratios), 3),
        f"{name}, ratios": [round(ratio, 2) for ratio in ratios],
    }


def _cost_summary(name: str, pairs: Iterable[tuple[float, float]]) -> dict[str, object]:
    """Compare the lower quartiles, because a run that includes a flush of the stores costs up to four times as much.

    The control compares the two halves of the runs in mode `off` in the same way, and so shows the remaining noise.
    """
    off, on = zip(*pairs, strict=True)
    half = len(off) // 2
    off_us, on_us, early_us, late_us = (statistics.quantiles(runs)[0] for runs in (off, on, off[:half], off[half:]))
    print(f"{name}: {off_us:.1f} in mode off, {on_us:.1f} in mode on", file=sys.stderr, flush=True)
    return {
        name: [round(off_us, 1), round(on_us, 1)],
        f"{name}, ratio": round(on_us / off_us, 3),
        f"{name}, control": round(late_us / early_us, 3),
    }


def measure(directory: Path, rounds: int, seconds: float) -> dict[str, object]:
    """Run the benchmark with a cluster in `directory`, and return its figures."""
    figures = dict[str, object]()

    def add_costs(policy: str) -> None:
        for load, callers in CALLERS.items():
            workload = Workload(mix={"put": 1}, callers=callers, seconds=seconds, warm_up_seconds=0)
            pairs = comparison.alternate(ACCESS_OFF, ACCESS_ON, partial(bench.cost_us, workload), rounds)
            figures.update(_cost_summary(f"{policy}, {load} us", pairs))

    with clusters.running(clusters.with_tls(clusters.ostraka(), directory), directory) as cluster:
        bench = Bench(cluster)
        add_costs("small")
        with ProcessPoolExecutor(1, get_context("spawn")) as other:
            other.submit(tune_gc).result()
            runs = comparison.alternate(False, True, partial(bench.latency, 8 * seconds, other), rounds // 4)
        figures.update(_summary("p99 ms", ((alone, disturbed) for (alone, _), (disturbed, _) in runs)))
        figures["noisy puts/s"] = round(statistics.median(admitted for _, (_, admitted) in runs))
        bench.enlarge_policy()
        add_costs("large")
    return figures | {"limit": LIMIT_PER_S, "offered": OVERLOAD * LIMIT_PER_S, "quiet puts/s": QUIET_RATE_PER_S}


def main() -> None:
    parser = comparison.parser("access", __doc__, rounds=28, seconds=0.5)
    if (options := parser.parse_args()).rounds < 4:
        parser.error("--rounds must be at least 4")
    print(machine.describe(), file=sys.stderr)
    tune_gc()
    with tempfile.TemporaryDirectory(prefix="ostraka-access-") as directory:
        print(json.dumps(measure(Path(directory), options.rounds, options.seconds)))


if __name__ == "__main__":
    main()
