"""The `disks` tier: disks that are slow, stall or take turns, together with kills, replacements and preferred zones.

A run consists of *episodes*. In each, other disks are bad, and an event changes the candidates for the leadership. The
balancer has its real back-offs, so the runs are long and their load is light. The `leaders` tier has the usual loads.

Disk 1. A shard with a running majority completes each write in time, and a replacement of a node finishes.
Disk 2. If its healthy voters are a majority, the shard soon runs at their speed, and leaves a disk that is always slow.
Disk 3. `health` names each disk that has recently taken more than 0.5 s for a sync, and never suggests a recovery.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from ostraka._protocol.health.verdict import verdict_of
from ostraka.errors import ChangeIncomplete, ChangeRejected, OutcomeUnknown, Retryable
from ostraka.v1.cluster_pb2 import Shard
from ostraka_cli.cluster.survey import survey
from ostraka_server.services.hosting.disk_speed import LONG_SYNC_REPORTED_S, LONG_SYNC_S
from tests.simulation.faults import Fault
from tests.simulation.recorder import Recorder
from tests.simulation.stack.helpers.membership import pending
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.injectors.disks import spoil
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.plan import USUAL_PAXOS, StackPlan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.tier import Outcome, conclude
from tests.simulation.violation import Violation

EPISODES = 3
WRITE_INTERVAL_S = 0.4

WRITTEN_WITHIN_S = 45.0
"""An election, its barrier, a session and the write can each wait for a sync in progress and then for their own."""
CHANGED_WITHIN_S = 180.0
FAST_WITHIN_S = 40.0
"""The previous episode's disks must first count as recovered, and the next stall can be 10 s away."""
OBSERVED_S = 12.0
SLOW_WRITE_S = 0.1
DELAY_MAX_S = 1.0
"""The total duration of the slow writes during the observation. A leader transfer can cause one."""
REPORTED_S = LONG_SYNC_REPORTED_S - 5.0
"""A sync must be reported for this long. The survey can take the remaining time."""


class DisksTier:
    """See `tests.simulation.tier.Tier`."""

    name = "disks"
    faults = frozenset[Fault]()

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan without injections. The run draws its episodes from the seed."""
        plan = stack_plan.draw(seed)
        members = plan.random("disks").choice((3, 3, 3, 5))
        return replace(plan, members=members, zones=3, paxos=USUAL_PAXOS, lasting=frozenset(), injections=())

    def run(self, plan: StackPlan, recorder: Recorder | None = None) -> Outcome:
        run = DisksRun(plan, recorder)
        return conclude(plan, run.timeline, run.trace, run.live)


class DisksRun(Run):
    """The run of one plan."""

    async def _run_faults(self) -> None:
        cluster = self._cluster
        await sharded(cluster, self.plan.random("shards").choice(("", "m")))
        if len(cluster.nodes) >= 3:  # A reduced plan can have fewer.
            for number in range(EPISODES):
                await Episode(cluster, self.plan.random(f"episode {number}")).run()


class Episode:
    """One set of bad disks and one event, under steady writes. It leaves all nodes running, with healthy disks."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster = cluster
        self._random = random
        self._client = cluster.client(timeout=WRITTEN_WITHIN_S)
        self._bad: list[Host] = []
        self._delays_s: Counter[int] = Counter()
        """The total duration of the slow writes, by group."""
        self._has_ended = False

    async def run(self) -> None:
        """Run the episode, and raise `Violation` if a check fails."""
        cluster = self._cluster
        random = self._random
        shards = list((await self._client.shards()).shards)
        writing = asyncio.gather(*map(self._write, shards))

        self._bad = self._choose_bad_disks()
        for host in self._bad:
            spoil(host, cluster.trace, random)
        await cluster.sleep(random.uniform(0, 10))
        await self._change_candidates()

        await cluster.sleep(FAST_WITHIN_S)
        await self._check_speed(shards)
        await self._check_health()

        self._has_ended = True
        await writing
        await self._client.close()
        for host in cluster.nodes:
            host.disk.restore_speed()
            if host.life is None:
                host.start()
                await cluster.until_serves(host, WRITTEN_WITHIN_S)

    async def _write(self, shard: Shard) -> None:
        cluster = self._cluster
        while not self._has_ended:
            began = cluster.now
            try:
                await self._client.put(shard.start or b"\x01", "value")
            except (Retryable, OutcomeUnknown) as error:
                raise Violation("Disk 1", f"at {cluster.now:.3f}: shard {shard.shard}: {error}") from None
            if cluster.now - began > SLOW_WRITE_S:
                self._delays_s[shard.group] += cluster.now - began
            await cluster.sleep(WRITE_INTERVAL_S)

    # Faults and events

    def _choose_bad_disks(self) -> list[Host]:
        """Choose any number of hosts. The leader is usually one of them, so the bad disk follows the leadership."""
        cluster = self._cluster
        random = self._random
        hosts = random.sample(cluster.nodes, len(cluster.nodes))
        if random.random() < 0.7:
            hosts.sort(key=lambda host: host is not cluster.leader)
        return hosts[: random.choice((1, 1, len(hosts) // 2, random.randint(1, len(hosts))))]

    async def _change_candidates(self) -> None:
        event = self._random.choice((self._kill, self._kill, self._replace, self._prefer_zone, self._restart))
        self._cluster.trace.count(f"episode: {event.__name__.strip('_').replace('_', ' ')}")
        await event()

    def _victim(self) -> Host:
        cluster = self._cluster
        return self._random.choice((cluster.leader, None)) or self._random.choice(cluster.nodes)

    async def _kill(self) -> Host:
        host = self._victim()
        self._cluster.trace.note(f"- {host.name} is killed")
        host.kill()
        return host

    async def _restart(self) -> None:
        host = await self._kill()
        await self._cluster.sleep(self._random.uniform(0, 10))
        host.start()

    async def _replace(self) -> None:
        cluster = self._cluster
        old = await self._kill() if self._random.random() < 0.5 else self._victim()
        new = cluster.join(zone=old.config.zone)
        if self._random.random() < 0.3:
            spoil(new, cluster.trace, self._random)
            self._bad.append(new)
        await cluster.sleep(10.0)  # A node with a slow disk starts slowly.
        await pending(cluster, new)

        replace_node = partial(self._client.replace_node, old.name, new.name, wait_timeout=CHANGED_WITHIN_S)
        await self._change(f"{new.name} replaces {old.name}", replace_node)
        cluster.retire(old)

    async def _prefer_zone(self) -> None:
        zone = self._random.choice((self._bad[0], self._victim())).config.zone
        await self._change(f"{zone} is preferred", partial(self._client.prefer_leaders, zone, wait=False))

    async def _change(self, what: str, request: Callable[[], Awaitable[object]]) -> None:
        """Repeat an operator's request until it succeeds."""
        cluster = self._cluster
        cluster.trace.note(f"- {what}")
        end = cluster.now + CHANGED_WITHIN_S
        while cluster.now < end:
            with suppress(Retryable, OutcomeUnknown, ChangeRejected, ChangeIncomplete):
                await request()
                return
            await cluster.sleep(1.0)
        moves = (await self._client.nodes()).moves
        raise Violation("Disk 1", f"at {cluster.now:.3f}: not within {CHANGED_WITHIN_S} s: {what}. {moves}")

    # Checks

    async def _check_speed(self, shards: Sequence[Shard]) -> None:
        cluster = self._cluster
        self._delays_s.clear()
        await cluster.sleep(OBSERVED_S)

        for shard in shards:
            voters = cluster.voters(shard.group)
            healthy = [host for host in voters if host.serves and host not in self._bad]
            if 2 * len(healthy) <= len(voters):
                cluster.trace.count("episode: a shard needs a bad disk")
                continue

            cluster.trace.count("episode: a shard has a healthy majority")
            delay_s = self._delays_s[shard.group]
            leader = cluster.leader_of(shard.group)
            is_always_slow = leader is not None and leader.disk.sync_s > 0
            if delay_s > DELAY_MAX_S or is_always_slow:
                led = f"{leader and leader.name} leads shard {shard.shard}"
                raise Violation("Disk 2", f"at {cluster.now:.3f}: {led}, and writes have waited for {delay_s:.1f} s")

    async def _check_health(self) -> None:
        cluster = self._cluster
        began = cluster.now
        verdict = verdict_of(await survey(self._client, lambda: 5.0))
        sentences = [*verdict.problems, *verdict.warnings]
        if any("ostraka recover" in each for each in sentences):
            raise Violation("Disk 3", f"at {cluster.now:.3f}: a recovery is suggested: {verdict}")

        for host in self._bad:
            # The syncs may all miss a disk's stalls, if another slow disk sets their rhythm.
            recent_s = [sync_s for ended, sync_s in host.disk.syncs if 1.0 < began - ended < REPORTED_S]
            longest_s = max(recent_s, default=0.0)
            is_named = any(f"disk of {host.name} " in each or f"sync on {host.name} " in each for each in sentences)
            if host.serves and longest_s > LONG_SYNC_S and not is_named:
                raise Violation("Disk 3", f"at {cluster.now:.3f}: the disk of {host.name} is not named: {verdict}")
