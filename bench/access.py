"""Measures what access control costs, and whether a rate limit protects other users.

One three-node cluster with TLS alternates between the modes `off` and `on`, so that both sides of a round have the same
leader and the same data. The cost is the CPU time of a put in the client and all nodes. It is measured with a policy of
three users, and again with 1,000 users and 10,000 grants, of which the measuring user has 1,000.

Then one user sends puts at a low rate, alone and while another user offers ten times its rate limit. The other user's
load generator is a separate process, which shares the machine's cores with the nodes. It either sends every put to the
leader over gRPC, or calls the SDK, which backs off.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from random import Random
from time import process_time
from typing import NamedTuple

from bench import clusters, comparison, machine
from bench.cost import cpu_s
from bench.driver import Driver
from bench.flood import flood
from bench.histogram import Histogram
from bench.interval import Interval
from bench.processes import tune_gc
from bench.requests import requests
from bench.workload import Workload
from ostraka import Client, aio
from ostraka._shared import tokens
from ostraka.clock import BootClock
from ostraka.tls import Tls
from ostraka.transport.grpc import GrpcTransport
from ostraka.v1 import access_pb2
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, AccessGrant, AccessMode, PolicyChange, Role

CALLERS = {"batched": 500, "single": 1}
USERS, GRANTS_PER_ROLE = 1_000, 10
ROLES_OF_THE_MEASURING_USER = 100
QUIET_RATE_PER_S = 200
LIMIT_PER_S = 500
OVERLOAD = 10
FLOOD_STREAMS = 2
"""A node reads a limited user's stream at less than the offered rate, so the flood needs more than one."""
LATENCY_SECONDS = 20.0
"""The length of a latency run. It must include flushes of the stores, which occur every 10 s."""
STOLEN_SHARE_MAX, ATTEMPTS_MAX = 0.05, 3
"""A latency run is repeated if the hypervisor withheld more than this share of the cores, whatever its result."""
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


Noise = Callable[[Caller, Workload], tuple[int, int]]
"""Runs a workload, and returns the numbers of admitted and of rejected puts."""


class Disturbed(NamedTuple):
    """The quiet user's latency in one run, and the figures of the noisy user's load generator."""

    p99_ms: float
    admitted_per_s: float
    rejected_per_s: float
    cores: float


class Bench:
    """A running cluster with the users `admin`, `quiet` and `noisy`."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self._pids = cluster.pids
        self.repeated_runs = 0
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

    def latency(self, seconds: float, other: ProcessPoolExecutor, noise: Noise | None) -> Disturbed:
        """Measure the quiet user's puts while the process `other` runs `noise` as the noisy user."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            before_s = machine.stolen_cpu_s()
            result = self._latency(seconds, other, noise)
            stolen = (machine.stolen_cpu_s() - before_s) / seconds / (os.cpu_count() or 1)
            print(f"p99 {result.p99_ms:.1f} ms, {stolen:.0%} of the CPU time stolen", file=sys.stderr, flush=True)
            if stolen <= STOLEN_SHARE_MAX or attempt == ATTEMPTS_MAX:
                break
            self.repeated_runs += 1
        return result

    def _latency(self, seconds: float, other: ProcessPoolExecutor, noise: Noise | None) -> Disturbed:
        self._change([PolicyChange(set_mode=ACCESS_ON)])
        quiet = Workload(mix={"put": 1}, rate_per_s=QUIET_RATE_PER_S, seconds=seconds, timeout_s=TIMEOUT_S)
        # The noise outlasts the measurement. With a caller for each request of one timeout, all requests are sent.
        offered, noisy_s = OVERLOAD * LIMIT_PER_S, quiet.warm_up_seconds + seconds + 0.5
        noisy = replace(quiet, rate_per_s=offered, callers=offered, timeout_s=1.0, seconds=noisy_s, warm_up_seconds=0)
        before_s = other.submit(process_time).result()
        running = other.submit(noise, self._noisy, noisy) if noise else None
        p99_ms = 1000 * _without_errors(_run(self._quiet, quiet)).at(0.99)
        admitted, rejected = running.result() if running else (0, 0)
        used_s = other.submit(process_time).result() - before_s
        return Disturbed(p99_ms, admitted / noisy_s, rejected / noisy_s, used_s / noisy_s)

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


def _through_sdk(caller: Caller, workload: Workload) -> tuple[int, int]:
    interval = _run(caller, workload)
    return interval.latencies["put"].count, interval.errors["put", "Overloaded"]


def _through_grpc(caller: Caller, workload: Workload) -> tuple[int, int]:
    async def run() -> list[Counter[str]]:
        async with caller.connect(TIMEOUT_S) as client:
            leader = (await client.shards()).shards[0].leader_address
        transport = GrpcTransport(tls=Tls(ca=caller.ca))
        share = replace(workload, rate_per_s=workload.rate_per_s / FLOOD_STREAMS)
        try:
            streams = [await transport.open(leader, token=caller.token) for _ in range(FLOOD_STREAMS)]
            return await asyncio.gather(*(flood(each, share, Random(seed)) for seed, each in enumerate(streams)))
        finally:
            await transport.close()

    outcomes = sum(asyncio.run(run()), Counter[str]())
    return outcomes["admitted"], outcomes["rejected"]


NOISES: dict[str, Noise] = {"grpc": _through_grpc, "sdk": _through_sdk}


def _without_errors(interval: Interval) -> Histogram:
    """Return the latencies of the puts. Raises RuntimeError if any failed, because a rejected put is cheaper."""
    if interval.errors:
        raise RuntimeError(f"some puts failed: {dict(interval.errors)}")
    return interval.latencies["put"]


def _limit_summary(name: str, pairs: Iterable[tuple[Disturbed, Disturbed]]) -> dict[str, object]:
    alone, disturbed = zip(*pairs, strict=True)
    ratios = [round(second.p99_ms / first.p99_ms, 2) for first, second in zip(alone, disturbed, strict=True)]
    medians = [round(statistics.median(run.p99_ms for run in runs), 1) for runs in (alone, disturbed)]
    print(f"{name}: p99 {medians} ms, ratios {ratios}", file=sys.stderr, flush=True)
    return {
        f"{name}, p99 ms": medians,
        f"{name}, ratio": round(statistics.median(ratios), 2),
        f"{name}, ratios": ratios,
        f"{name}, admitted/s": round(statistics.median(run.admitted_per_s for run in disturbed)),
        f"{name}, rejected/s": round(statistics.median(run.rejected_per_s for run in disturbed)),
        f"{name}, cores": round(statistics.median(run.cores for run in disturbed), 2),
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
            for name, noise in NOISES.items():
                pairs = comparison.alternate(None, noise, partial(bench.latency, LATENCY_SECONDS, other), rounds // 4)
                figures.update(_limit_summary(name, pairs))
        figures["repeated runs"] = bench.repeated_runs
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
