"""Offers a cluster many times its capacity. It must serve another client quickly, and then recover fully.

All phases are in one run, so that their figures are comparable on a busy machine. The phases are a probe of the
cluster's capacity, a load of SUSTAINABLE times that capacity, an overload of TIMES that load, and two comparisons with
a control cluster that was not overloaded. An earlier phase cannot serve as the control, because the median latencies of
two consecutive phases can differ fivefold even without an overload.

First, the clusters share the sustainable load, which compares their latencies. Then both are saturated for as long as
the overload has lasted, which compares their capacities. A new cluster is faster until it begins to flush and compact,
so both have a warm-up and a short history.
"""

import asyncio
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from ostraka.aio import Client
from tests.e2e.checkers.capacity import compare_capacities
from tests.e2e.harness import Cluster, data_replica, running
from tests.e2e.member import Member
from tests.e2e.workloads.flood import Offer, Outcome, flood

VALUE_BYTES = (128, 64 << 10, 1_000_000)
TIMES = 20
SUSTAINABLE = 0.7
"""The share of the capacity that is sustainable. Closer to the capacity, open-loop latency is high and unbounded."""
PROBE_CALLS_PER_S, PROBE_BYTES_PER_S = 200_000, 200_000_000
"""Rates per second that exceed the capacity of any cluster on one machine."""
FRAME_BYTES = 32 << 10
SHORT_HISTORY = "[history]\nrevisions = 100_000"
WARM_UP_SECONDS, RECOVERY_SECONDS = 15.0, 5.0
STEADY_SECONDS_MIN, STEADY_SHARE = 8.0, 1 / 3
"""The length of the probe and of a steady phase: a minimum, and a share of the overload's length.

Large values occasionally stall the disk, and in a short phase a few stalls would determine the p99 latency.
"""

BYSTANDER = Offer(50, 128, frame_calls=1, streams=1)
"""The load of another client during the overload. The calls of the flood itself wait behind each other."""

SLOWDOWN_MAX = 5.0
RECOVERED_MIN, RECOVERED_MAX = 0.95, 2.0
"""The minimum rate and the maximum latency at the shared load, relative to those of the control cluster.

They allow for the machine's noise, but not for any lasting effect of the overload.
"""
NODE_MIB_MAX = 859
"""The total in docs/reference/limits.md, "Memory of a node", without what this load does not have.

That is stored responses, a hanging disk, and the headroom for the entries of leases.
"""


async def survives_overload(directory: Path, seconds: float, sizes: Sequence[int] = VALUE_BYTES) -> dict[str, object]:
    """Overload a cluster for `seconds` with values of each size, and return figures.

    Raises AssertionError if a check fails.
    """
    figures: dict[str, object] = {}
    for value_bytes in sizes:
        clusters = directory / str(value_bytes)
        async with (
            running(clusters / "tested", settings=SHORT_HISTORY) as cluster,
            running(clusters / "control", settings=SHORT_HISTORY) as control,
            cluster.client() as client,
            control.client() as control_client,
        ):
            found = await _overload(cluster, client, await control.leader(control_client), value_bytes, seconds)
        shutil.rmtree(clusters)  # Large values leave more than 20 GB on a fast machine.
        figures |= {f"{value_bytes} bytes, {name}": figure for name, figure in found.items()}
    return figures


async def _overload(
    cluster: Cluster, client: Client, control_leader: Member, value_bytes: int, seconds: float
) -> dict[str, object]:
    leader = await cluster.leader(client)

    def load_at(rate: float) -> Offer:
        frame_calls = max(1, min(FRAME_BYTES // value_bytes, round(rate / 200)))
        return Offer(rate, value_bytes, frame_calls)

    async def offer(rate: float, seconds: float, to: Member = leader) -> Outcome:
        return await flood(to.endpoint, load_at(rate), seconds)

    async def offer_to_both(rate: float, seconds: float) -> tuple[Outcome, Outcome]:
        return await asyncio.gather(offer(rate / 2, seconds), offer(rate / 2, seconds, control_leader))

    async def ballot() -> int:
        return data_replica(await client.status(leader.endpoint)).ballot_round

    steady_seconds = max(STEADY_SECONDS_MIN, STEADY_SHARE * seconds)
    first_ballot = await ballot()
    probe_rate = min(PROBE_CALLS_PER_S, PROBE_BYTES_PER_S / value_bytes)
    await offer_to_both(probe_rate, WARM_UP_SECONDS)
    probe = await offer(probe_rate, steady_seconds)

    rate = SUSTAINABLE * probe.done_per_s
    await offer(rate, RECOVERY_SECONDS)
    steady = await offer(rate, steady_seconds)
    over, bystander = await asyncio.gather(offer(TIMES * rate, seconds), flood(leader.endpoint, BYSTANDER, seconds))
    mib = [member.peak_mib for member in cluster]

    await offer_to_both(rate, RECOVERY_SECONDS)
    after, control = await offer_to_both(rate, steady_seconds)
    capacities = await compare_capacities(leader.endpoint, control_leader.endpoint, load_at(probe_rate), seconds)

    failed = sum((load.failed for load in (steady, over, bystander, after, control, *capacities)), start=Counter[str]())
    figures = _figures(steady, over, bystander, after, control) | {
        "saturated/s": round(capacities.tested.done_per_s),
        "saturated control/s": round(capacities.control.done_per_s),
        "peak MiB": mib,
        "failed": failed.most_common(3),
    }
    problems = {
        "an election": await ballot() != first_ballot,
        "calls failed for another reason than overload": bool(failed),
        "over the stated memory": max(mib) > NODE_MIB_MAX,
        "calls of another client failed": bool(bystander.refused or bystander.failed),
        "calls of another client are slow": _slowdown(bystander, steady) > SLOWDOWN_MAX,
        "lower throughput after the overload": after.done_per_s < RECOVERED_MIN * control.done_per_s,
        "higher latency after the overload": _slowdown(after, control) > RECOVERED_MAX,
        "lower capacity after the overload": capacities.shows_loss,
    }
    assert not any(problems.values()), f"{[name for name, found in problems.items() if found]}: {figures}"
    return figures


def _slowdown(load: Outcome, other: Outcome) -> float:
    """Return the larger of the p50 and p99 latency ratios between two loads."""
    return max(load.milliseconds(share) / other.milliseconds(share) for share in (0.5, 0.99))


def _figures(steady: Outcome, over: Outcome, bystander: Outcome, after: Outcome, control: Outcome) -> dict[str, object]:
    loads = {"sustainable": steady, "overload": over, "another client": bystander, "after": after, "control": control}
    rates = {
        "offered/s": over.offered / over.seconds,
        "held back/s": over.held_back / over.seconds,
        "refused/s": over.refused / over.seconds,
        "done/s": over.done_per_s,
        "sustainable/s": steady.done_per_s,
        "after/s": after.done_per_s,
        "control/s": control.done_per_s,
    }
    return {
        **{name: round(rate) for name, rate in rates.items()},
        **{f"{name} p50/p99 ms": f"{x.milliseconds(0.5):.0f}/{x.milliseconds(0.99):.0f}" for name, x in loads.items()},
        "stalls of the load itself ms": [round(1000 * load.stall_s) for load in loads.values()],
    }
