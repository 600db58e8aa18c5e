"""Clusters that grow, shrink, lose nodes and move shards: `python -m tests.simulation.stack.scenarios.scale_out`.

`tests/server/services/cluster/test_placer.py` runs the same scenarios, some of them with smaller sizes.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from random import Random, SystemRandom

from ostraka.checking import Outcome
from ostraka.txn import Put
from ostraka_server.base.config import Placement
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.placement import WITHIN_S, grow, is_led, move, must, outsiders, settled, sharded
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.crash_trigger import ANYTHING
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.workloads.background import Load
from tests.simulation.stack.workloads.cross_shard_transactions import TxnLoad
from tests.simulation.stack.workloads.leases import LeaseLoad

THREE = Placement(replicas=3)
FAILOVER_S = 8.0
DURING_MOVES = "append", "fenced write", "lease revoked"
EXTRA_MOVES_MAX = 100


def move_away_and_back(seed: int, times: int) -> None:
    """Move a shard between two nodes, while transactions, leases, locks and gets span shards with different voters."""

    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, ["key 001", "key 002", "key 006", "key 010"], paused=True)
        assert len({frozenset(cluster.voters(number)) for number in cluster.watch.child_shards}) > 1
        cluster.has_old_sdks = True
        plan = replace(stack_plan.draw(seed), lasting=frozenset(), injections=(), operations_per_s=3.0, clients=2)
        loads = TxnLoad(plan, cluster), _Leases(replace(plan, clients=1), cluster)
        shard = 2
        home, away = cluster.voters(shard)[0], outsiders(cluster, shard)[0]
        counts = cluster.trace.counts
        # The loads choose their actions at random, so the moves continue until each of these has occurred.
        for moves in range(2 * times + EXTRA_MOVES_MAX):
            if moves >= 2 * times and all(counts[action] for action in DURING_MOVES):
                break
            await move(cluster, client, shard, home, away)
            await cluster.sleep(cluster.random.choice((0.0, 0.0, 0.3)))
            home, away = away, home
        for load in loads:
            load.stop()
        await settled(cluster, client)
        await cluster.until_caught_up()
        for load in loads:
            load.check()
        assert counts["replica deleted"] > times
        assert [action for action in DURING_MOVES if not counts[action]] == []

    run(scenario, seed=seed, size=5, placement=THREE)


class _Leases(LeaseLoad):
    """Uses keys next to those of `TxnLoad`, in the same shards."""

    extra_clients = 0

    def _new_key(self, random: Random) -> str:
        return f"key {random.choice((0, 1, 3)):03}~~{next(self._numbers)}"


def grow_and_shrink(seed: int) -> None:
    """Grow from three nodes to six and shrink back to the three new ones. No request of an old or a new SDK fails."""

    async def scenario(cluster: Cluster) -> None:
        client, founders = await sharded(cluster, ["key 1", "key 3", "key 5"]), list(cluster.nodes)
        async with Load(cluster, cluster.client(), cluster.old_client(), callers=2) as load:
            await grow(cluster, 6)
            report = await settled(cluster, client)
            assert [node.replicas for node in report.nodes] == [2] * 6
            await client.remove_nodes([host.name for host in founders], wait_timeout=WITHIN_S)
            await must(cluster, "the founders stop", lambda: not any(host.life for host in founders))
            await cluster.sleep(0.5)
        assert {each.outcome for each in load.history.operations()} == {Outcome.OK}
        assert all(cluster.voters(number) == cluster.admitted for number in cluster.watch.groups)
        await load.check()

    run(scenario, seed=seed, placement=replace(THREE, removed_linger_ms=1000))


def lose_a_zone(seed: int, nodes: int, shards: int) -> None:
    """Kill all nodes in one of three zones. Every shard stays available, and is then repaired in the other two."""

    async def scenario(cluster: Cluster) -> None:
        keys = [f"key {number:03}" for number in range(shards)]
        await grow(cluster, nodes)
        client = await sharded(cluster, keys[1:])
        zones = {number: {host.config.zone for host in cluster.voters(number)} for number in cluster.watch.groups}
        assert all(len(each) == 3 for each in zones.values()), zones
        await client.txn(then=[Put(key, "before") for key in keys])
        for host in [host for host in cluster.nodes if host.config.zone == cluster.must_lead.config.zone]:
            host.kill(power_loss=True)
        end = cluster.now + FAILOVER_S
        for key in keys:
            assert (await client.put(key, "after", prev=True, timeout=end - cluster.now)).prev.value == b"before"
        await must(cluster, "the system group has a leader", partial(is_led, cluster, SYSTEM_GROUP), FAILOVER_S)
        await must(cluster, "every shard is repaired", partial(has_live_voters, cluster), 3 * WITHIN_S)

    run(scenario, seed=seed, zones=3, placement=replace(THREE, dead_after_ms=4000))


def has_live_voters(cluster: Cluster) -> bool:
    """Return whether every group has at least three voters, all of which run."""
    voters = [cluster.voters(number) for number in cluster.watch.groups]
    return all(len(each) >= 3 and all(host.serves for host in each) for each in voters)


def deletion_crashes(seed: int, *, loses_power: bool) -> Iterator[Callable[[], None]]:
    """Yield a run for each crash point of a replica's deletion."""
    points: list[str] = []
    run(partial(_delete_a_replica, points, 0, False), seed=seed, size=4, placement=THREE)
    assert any("remove" in point for point in points), points
    for point in range(1, len(points) + 1):
        yield partial(_crash_in_deletion, seed, point, loses_power)


def _crash_in_deletion(seed: int, point: int, loses_power: bool) -> None:
    trace = run(partial(_delete_a_replica, [], point, loses_power), seed=seed, size=4, placement=THREE)
    assert trace.counts[Fault.CRASH_AT_BOUNDARY], "the crash point was not reached"


async def _delete_a_replica(points: list[str], point: int, loses_power: bool, cluster: Cluster) -> None:
    """Crash a node at the Nth crash point after it has begun to delete a replica. It must later vote again."""
    client = await sharded(cluster, paused=True)
    await client.put("key", "before")
    leader, (other,) = cluster.must_lead, outsiders(cluster, FIRST_GROUP)
    host = next(each for each in cluster.voters(FIRST_GROUP) if each is not leader)
    driver, reaches = host.up.replicas.driver, host.crash_trigger.reaches

    def record(point_name: str) -> bool:
        if FIRST_GROUP in host.stores or "remove" in point_name:
            points.append(point_name)
        return reaches(point_name)

    def begin(remove: Callable[..., None], group: object) -> None:
        host.crash_trigger.reaches = record
        if point:
            host.crash_trigger.set(ANYTHING, Random(point), loses_power=loses_power, passes=point)
        remove(group)

    driver.remove = partial(begin, driver.remove)
    host.on_end = partial(cluster.after, 0.1, host.start)
    await move(cluster, client, FIRST_GROUP, host, other)
    await client.put("key", "after")
    await settled(cluster, client)
    host.crash_trigger.spare()
    host.crash_trigger.reaches = reaches
    await must(cluster, "the node runs again and has no copy", lambda: host.serves and not cluster.misplaced())
    await _move_back_and_rely_on(cluster, client, host, other)


async def _move_back_and_rely_on(cluster: Cluster, client: SimulatedClient, host: Host, other: Host) -> None:
    await move(cluster, client, FIRST_GROUP, other, host)
    next(each for each in cluster.voters(FIRST_GROUP) if each not in (host, cluster.must_lead)).kill()
    assert (await client.put("key", "", prev=True)).prev.value == b"after"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.stack.scenarios.scale_out", description=__doc__)
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(1 << 40), help="the seed of all runs")
    seed = parser.parse_args().seed
    runs = [
        partial(move_away_and_back, seed, times=100),
        partial(grow_and_shrink, seed),
        partial(lose_a_zone, seed, nodes=32, shards=12),
        *deletion_crashes(seed, loses_power=False),
        *deletion_crashes(seed, loses_power=True),
    ]
    failures = 0
    for each in runs:
        try:
            each()
        except Exception as error:
            failures += 1
            sys.stdout.write(f"{each}: {error!r}\n")
    sys.stdout.write(json.dumps({"passed": not failures, "figures": {"runs": len(runs), "failures": failures}}) + "\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
