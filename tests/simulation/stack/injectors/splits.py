"""F33: splits shards at random times, even while an earlier split is still in progress."""

from functools import partial
from random import Random

from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.hosting.replicas import STOP_GRACE_S
from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.prepared_splits import has_copy, resign, treat_as_large
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.host import Host

SHARDS_MAX = 16
STOPPED = 0.1
"""The share of the splits during whose store copy a node is stopped as by SIGTERM, in runs with other faults."""
PREPARED = 0.7
"""The share of the splits with a long timeout whose keys are copied in advance, like those of a large shard."""
CANCELLED = 0.1
"""The same share for a short timeout, which ends before the preparation does."""
UNPREPARED_NODES = 0.15
"""The share of the nodes that make no copy for such a split ahead of it."""
DISTURBED = 0.5
"""The share of those splits during whose preparation a node crashes or the leader changes, in runs with crashes."""


class SplitInjectors:
    """Requests splits from the leader of a random key's shard."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._has_faults = any(each.fault is not Fault.SPLIT for each in scene.plan.injections)
        self._chance = scene.plan.random("prepared splits")
        self._ends_at = scene.cluster.now + scene.plan.duration_s - STOP_GRACE_S - 1.0
        """The latest time for a stop. A stop can be slow, and must finish before the faults end."""

    def strike(self, random: Random) -> None:
        """Split a shard, usually at or between the workload's keys, and sometimes at its midpoint."""
        cluster = self._scene.cluster
        if len(cluster.watch.groups) > SHARDS_MAX:
            return
        at = f"key {random.randrange(self._scene.plan.keys):03}".encode() + random.choice((b"", b"!"))
        for host in self._scene.hosts:
            if not host.serves or host.process is None or host.process.paused:
                continue
            local = host.up.replicas.local
            group = local.groups.get(local.table.layout.shard_of(at).group)
            if group is None or not group.replica.serving:
                continue
            self._scene.fired(Fault.SPLIT)
            has_others = not group.machine.key_range.end  # The witness needs the keys of transactions in one shard.
            key = None if random.random() < 0.1 and not has_others else at
            timeout_s = random.choice((0.5, 5.0))
            self._choose_preparation(group.id, key, timeout_s)
            _request(host, group.id, key, timeout_s)
            if self._has_faults and random.random() < STOPPED:
                stopped = random.choice(self._scene.hosts)
                stopped.disk.slowness["snapshot"] = 1000.0
                self._scene.timeline.after(random.uniform(0.05, 0.3), partial(self._stop, stopped))
            return

    def _choose_preparation(self, group: int, key: bytes | None, timeout_s: float) -> None:
        scene = self._scene
        chance = self._chance
        is_prepared = chance.random() < (PREPARED if timeout_s > 1.0 else CANCELLED)
        for host in scene.hosts:
            is_large = is_prepared and chance.random() >= UNPREPARED_NODES
            treat_as_large(host, group, is_large=is_large)
            if is_large:
                host.disk.slowness["split"] = chance.choice((1.0, 300.0, 2000.0))
                scene.timeline.after(0.5, partial(host.disk.slowness.pop, "split", None))

        if is_prepared and Fault.CRASH in scene.plan.faults and chance.random() < DISTURBED:
            scene.timeline.after(chance.uniform(0.05, 0.55), partial(self._disturb, group, key))

    def _disturb(self, group: int, key: bytes | None) -> None:
        """Crash a node that has a copy, or make the leader resign. The request is then repeated, as by the SDK."""
        scene = self._scene
        leader = scene.cluster.leader_of(group)
        copying = [host for host in scene.hosts if has_copy(host, group)]
        if leader is None or not copying or scene.cluster.now >= self._ends_at:
            return

        host = self._chance.choice(copying)
        if self._chance.random() < 0.5 and scene.may_end(host):
            scene.cluster.trace.count("crash in a prepared split")
            scene.down(host, self._chance)
        else:
            scene.cluster.trace.count("election in a prepared split")
            resign(leader, group)
        scene.timeline.after(2.0, partial(self._repeat, group, key))

    def _repeat(self, group: int, key: bytes | None) -> None:
        leader = self._scene.cluster.leader_of(group)
        if key is not None and leader is not None and leader.serves:
            _request(leader, group, key, 3.0)

    def _stop(self, host: Host) -> None:
        host.disk.slowness["snapshot"] = 1.0
        if host.serves and self._scene.may_end(host) and self._scene.cluster.now < self._ends_at:
            self._scene.cluster.trace.count("stopped in a split")
            host.up.node.stop()


def _request(host: Host, group: int, key: bytes | None, timeout_s: float) -> None:
    assert host.process is not None
    splitting = host.up.serving.control.splitter.split(group, key, host.process.clock.now() + timeout_s)
    host.process.start(as_reply(splitting))


def split_off(scene: Scene) -> int:
    """Return the number of shards other than the first."""
    return len(scene.cluster.watch.groups) - FIRST_GROUP - 1
