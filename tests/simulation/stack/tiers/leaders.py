"""The `leaders` tier: slow disks and unequal links, together with partitions, crashes and mixed releases.

The checks of the other tiers apply throughout. These follow once the cluster is healed and upgraded:

Rank 1. No shard keeps a leader that needs far longer to reach a quorum than another voter.
Rank 2. The leaders then stop moving.
Rank 3. Under writes, a node whose disk becomes slow loses its leaderships in time, and then receives none.
Rank 4. No disk counts as slow for long after it has recovered.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import combinations
from unittest.mock import patch

from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster import leader_balancer, slow_node
from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.recorder import Recorder
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.injectors.disks import spoil
from tests.simulation.stack.injectors.registry import Injectors
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.plan import USUAL_PAXOS, StackPlan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.workloads.cross_shard_transactions import TxnLoad
from tests.simulation.stack.workloads.key_value import Load
from tests.simulation.stack.workloads.leases import LeaseLoad
from tests.simulation.stack.workloads.shards import ShardLoad
from tests.simulation.tier import Outcome, conclude
from tests.simulation.violation import Violation

LOADS = ShardLoad, TxnLoad, LeaseLoad
USUAL_FAULTS = frozenset({Fault.SLOW_SYNC, Fault.PARTITION, Fault.SPLIT})
OTHER_FAULTS = Fault.OLDER_RELEASE, Fault.ASYMMETRIC, Fault.CRASH
FAULT_INTERVAL_S = 10.0
SYNCS_S = 0.15, 0.5, 2.0
SHORT_WAITS_S = {"COOLDOWN_S": 3.0, "DECLINED_S": 3.0}
STEADY_S = 8.0
"""It exceeds each of the balancer's shortened waits."""
YIELDED_WITHIN_S = 15.0
SETTLED_WITHIN_S = 30.0


class LeadersTier:
    """See `tests.simulation.tier.Tier`."""

    name = "leaders"
    faults = USUAL_FAULTS.union(OTHER_FAULTS)

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan. Its `distance` is that of the clients, and of the longest link between nodes."""
        plan = stack_plan.draw(seed)
        random = plan.random("leaders")
        faults = USUAL_FAULTS | always | {each for each in OTHER_FAULTS if random.random() < 0.5}
        duration_s = random.uniform(25, 40)
        return replace(
            plan,
            members=max(3, plan.members),
            zones=3,
            paxos=USUAL_PAXOS,
            distance=Distance(random.choice((0.04, 0.08, 0.12))),
            duration_s=duration_s,
            lasting=plan.lasting & {Fault.POWER_LOSS},
            injections=draw_injections(seed, faults, FAULT_INTERVAL_S, duration_s),
            operations_per_s=plan.operations_per_s / 3,
        )

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        run = LeadersRun(plan, recorder, LOADS[plan.seed % len(LOADS)])
        with patch.multiple(leader_balancer, **SHORT_WAITS_S), patch.multiple(slow_node, SLOW_S=2.0, SLOW_MAX_S=4.0):
            return conclude(plan, run.timeline, run.trace, run.live)


class LeadersRun(Run):
    """The run of one plan."""

    async def _run_faults(self) -> None:
        self._shorten_links()
        if Fault.SLOW_SYNC in self.plan.faults:
            self._schedule_slow_disks()
        if Fault.OLDER_RELEASE in self.plan.faults:
            await self._mix_releases()
        await super()._run_faults()

    async def _heal(self, scene: Scene, load: Load, injectors: Injectors) -> None:
        await super()._heal(scene, load, injectors)

        cluster = self._cluster
        await self._must_recover()
        await self._expect("Rank 1", "distant leaders have moved", lambda: not _has_distant_leader(cluster))
        await self._must_settle()
        if len(cluster.nodes) >= 3:  # A reduced plan can have fewer.
            await self._must_yield(cluster.must_lead)
            await self._must_recover()

    def _shorten_links(self) -> None:
        random = self.plan.random("links")
        assert self.plan.distance is not None
        for one, other in combinations(self._cluster.nodes, 2):
            round_trip_s = self.plan.distance.round_trip_s * random.choice((0.025, 0.025, 0.55, 1, 1))
            self._cluster.sites.separate(one.number, other.number, Distance(round_trip_s))

    def _schedule_slow_disks(self) -> None:
        """Throttle or stall disks for longer than the injector of `SLOW_SYNC` does. The periods can overlap."""
        cluster = self._cluster
        random = self.plan.random("slow disks")

        def throttle(seconds: float) -> None:
            host = random.choice((cluster.leader, None)) or random.choice(cluster.nodes)
            spoil(host, self.trace, random)
            cluster.after(seconds, host.disk.restore_speed)

        for _ in range(random.randint(1, 3)):
            at_s = random.uniform(0, 0.7 * self.plan.duration_s)
            cluster.after(at_s, partial(throttle, random.uniform(5, 20)))

    async def _mix_releases(self) -> None:
        """Upgrade all nodes but one."""
        cluster = self._cluster
        for host in self.plan.random("releases").sample(cluster.nodes, len(cluster.nodes) - 1):
            host.kill()
            host.older_release = False
            host.start()
            await cluster.until_serves(host, SETTLED_WITHIN_S)

    async def _must_recover(self) -> None:
        disks = [host.up.replicas.disk.speed for host in self._cluster.nodes]
        await self._expect("Rank 4", "no disk is slow", lambda: not any(each.is_slow for each in disks))

    async def _must_settle(self) -> None:
        cluster = self._cluster
        end = cluster.now + SETTLED_WITHIN_S
        while cluster.now < end:
            before = _elections(cluster)
            await cluster.sleep(STEADY_S)
            if _elections(cluster) == before:
                return
        raise Violation("Rank 2", f"at {cluster.now:.3f}: the leaders keep moving")

    async def _must_yield(self, slow: Host) -> None:
        cluster = self._cluster
        slow.disk.sync_s = self.plan.random("last slow disk").choice(SYNCS_S)
        began = cluster.now
        client = cluster.client(timeout=YIELDED_WITHIN_S)
        while cluster.now < began + YIELDED_WITHIN_S + STEADY_S:
            is_late = cluster.now >= began + YIELDED_WITHIN_S
            if is_late and any(map(slow.leads_group, cluster.group_numbers)):
                raise Violation("Rank 3", f"at {cluster.now:.3f}: {slow.name} leads with a slow disk")
            await client.put(b"\x01", "a write to the first shard")
            await cluster.sleep(0.1)
        slow.disk.sync_s = 0.0

    async def _expect(self, rule: str, what: str, is_done: Callable[[], bool]) -> None:
        end = self._cluster.now + SETTLED_WITHIN_S
        while not is_done():
            if self._cluster.now > end:
                raise Violation(rule, f"at {self._cluster.now:.3f}: not within {SETTLED_WITHIN_S} s: {what}")
            await self._cluster.sleep(0.1)


def _elections(cluster: Cluster) -> int:
    return sum(group.replica.elections for number in cluster.group_numbers for group in cluster.groups(number))


def _has_distant_leader(cluster: Cluster) -> bool:
    """Judge by the simulator's links. The nodes measure a few milliseconds more, so the limit has some slack."""
    quorum_s = {}
    for host in cluster.nodes:
        routes = [cluster.sites.route((host.number, other.number)) for other in cluster.nodes]
        quorum_s[host] = sorted(each.distance.round_trip_s for each in routes)[len(routes) // 2]

    limit_s = 2 * min(quorum_s.values()) + 0.025
    leaders = [cluster.leader_of(number) for number in cluster.group_numbers if number != SYSTEM_GROUP]
    return any(leader is None or quorum_s[leader] > limit_s for leader in leaders)
