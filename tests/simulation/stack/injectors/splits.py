"""F33: splits shards at random times, even while an earlier split is still in progress."""

from __future__ import annotations

from functools import partial
from random import Random

from ostraka_server.calls.errors import as_reply
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.hosting.replicas import STOP_GRACE_S
from tests.simulation.faults import Fault
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.host import Host

SHARDS_MAX = 16
STOPPED = 0.1
"""The share of the splits during whose store copy a node is stopped as by SIGTERM, in runs with other faults."""


class SplitInjectors:
    """Requests splits from the leader of a random key's shard."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._has_faults = any(each.fault is not Fault.SPLIT for each in scene.plan.injections)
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
            splitting = host.up.serving.control.splitter.split(
                group.id, key, host.process.clock.now() + random.choice((0.5, 5.0))
            )
            host.process.start(as_reply(splitting))
            if self._has_faults and random.random() < STOPPED:
                stopped = random.choice(self._scene.hosts)
                stopped.disk.slowness["snapshot"] = 1000.0
                self._scene.timeline.after(random.uniform(0.05, 0.3), partial(self._stop, stopped))
            return

    def _stop(self, host: Host) -> None:
        host.disk.slowness["snapshot"] = 1.0
        if host.serves and self._scene.may_end(host) and self._scene.cluster.now < self._ends_at:
            self._scene.cluster.trace.count("stopped in a split")
            host.up.node.stop()


def split_off(scene: Scene) -> int:
    """Return the number of shards other than the first."""
    return len(scene.cluster.watch.groups) - FIRST_GROUP - 1
