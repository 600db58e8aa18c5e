"""The state that all injectors of a run share: their targets, the durations of faults and the fault budget.

The budget allows damage to the durable data of only one host at a time, so that no decided entry loses its last
readable copy. Another host may be damaged once the damage is repaired or the node is removed.

No process is killed while a disk with an undetected loss of data is in use, because only its peers can detect the loss.
"""

from dataclasses import dataclass, field
from functools import partial
from random import Random

from ostraka_server.replica.disk.directory.data_directory import DirectoryRefused
from ostraka_server.replica.disk.log import EntryDamaged, LogCorrupt, LogFailed, LogMissing, LogRefused
from ostraka_server.replica.disk.store import DiskFull, StoreError
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.routing.peers.admission.standing import NodeRemoved
from ostraka_server.rules.membership.directory import State
from ostraka_server.rules.paxos.formation import FormationError
from tests.simulation.faults import Fault
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.disk import Disk
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.timeline import Timeline


def lasting(random: Random) -> float:
    """Return the duration of a fault in seconds, from a brief interruption to several election timeouts."""
    return random.choice((0.1, 1.0, 6.0)) * random.uniform(0.5, 1.0)


SEEN_WITHIN_S = 0.05
"""The interval between checks of whether the peers have seen a log's position."""

PENDING_SEEN_WITHIN_S = 0.5
"""The interval at which the operator looks for a wiped node among the pending ones."""

REJECTIONS = (LogCorrupt, LogMissing, LogRefused, EntryDamaged, DirectoryRefused, FormationError, StoreError)
"""The errors with which a node rejects its data directory."""

FAILURES = (LogFailed, OSError, DiskFull)
"""The errors with which a node stops when its disk fails."""


def rejects_disk(error: BaseException | None) -> bool:
    """Return whether the error, or every error in the group, is a rejection of the data on the disk."""
    return _has(error, REJECTIONS) and not _has(error, (DiskFull,))


def fails(error: BaseException | None) -> bool:
    """Return whether the error, or every error in the group, is a disk failure."""
    return _has(error, FAILURES)


def _has(error: BaseException | None, kinds: tuple[type[BaseException], ...]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(_has(member, kinds) for member in error.exceptions)
    return isinstance(error, kinds)


@dataclass(slots=True)
class Scene:
    """The shared state of one run's injectors."""

    plan: StackPlan
    timeline: Timeline
    cluster: Cluster
    chance: Random
    """The random source of the simulated operator."""
    damaged: Host | None = None
    """The host whose disk was damaged most recently."""
    lost: dict[str, None] = field(default_factory=dict)
    """The hosts whose disks cannot be restored. They stay down."""
    away: Host | None = None
    """A host that stays down even when `start` is called for it."""
    spares: dict[str, Disk] = field(default_factory=dict)
    """Each host's disk from before it was damaged, which the operator restores if the node rejects the damaged one."""

    @property
    def hosts(self) -> list[Host]:
        return self.cluster.nodes

    @property
    def usable(self) -> list[Host]:
        """The admitted hosts that are not lost."""
        return [host for host in self.cluster.admitted if host.label not in self.lost]

    @property
    def lost_nodes(self) -> list[Host]:
        """The lost hosts whose nodes are not removed yet."""
        hosts = (*self.hosts, *self.cluster.retired)
        return [host for host in hosts if host.label in self.lost and not self.is_removed(host)]

    @property
    def fewest_voters(self) -> int:
        """The size of the smallest set of voters that a group needs."""
        return min(map(len, self.cluster.watch.membership.needed_voters))

    def is_removed(self, host: Host) -> bool:
        """Return whether the latest directory marks the host's node as removed."""
        return self.cluster.watch.membership.state(host.id) is State.REMOVED

    @property
    def suspects(self) -> bool:
        """Whether a node has a disk that has silently lost data, and has yet to detect the loss."""
        return bool(self.cluster.watch.distrusted)

    @property
    def numbers(self) -> list[int]:
        """The numbers of the hosts."""
        return [host.number for host in self.hosts]

    @property
    def power_fails(self) -> bool:
        """Whether a crash loses unsynced data."""
        return Fault.POWER_LOSS in self.plan.lasting

    def fired(self, fault: Fault, times: int = 1) -> None:
        """Count a fault that has taken effect."""
        self.cluster.trace.count(fault, times)

    def links(self) -> list[Link]:
        """Return all directed links between nodes."""
        return [(source, target) for source in self.numbers for target in self.numbers if source != target]

    def target(self, random: Random) -> Host:
        """Choose a host. Half of the time it is a leader, if there is one, because most bugs involve the leader."""
        leader = self.cluster.leader_of(self.group(random))
        return leader if leader is not None and random.random() < 0.5 else random.choice(self.hosts)

    def group(self, random: Random) -> int:
        """Choose the group at whose leader a fault aims. It is the first shard if all shards are on the same nodes."""
        return FIRST_GROUP if self.plan.placement is None else random.choice(list(self.cluster.watch.groups))

    def shard(self, random: Random) -> int:
        """Choose any group except the system group."""
        return random.choice([number for number in self.cluster.watch.groups if number != SYSTEM_GROUP])

    def may_end(self, host: Host) -> bool:
        """Return whether the host is up and may be killed.

        No host may be killed while a disk may have silently lost data. See `expect_silent_loss`.
        """
        return host.life is not None and not self.suspects and not self.cluster.watch.maybe_lossy

    def down(self, host: Host, random: Random) -> None:
        """Kill a host that is up."""
        assert not self.suspects
        host.kill(power_loss=self.power_fails)
        if self.power_fails:
            self.fired(Fault.POWER_LOSS)

    def start_later(self, host: Host, seconds: float) -> None:
        """Start the host after a delay, unless it has been started by then."""
        self.timeline.after(seconds, partial(self.start, host))

    def start(self, host: Host) -> None:
        """Start the host, unless it is up or must stay down."""
        if host.life is None and host in self.hosts and host.label not in self.lost and host is not self.away:
            host.start()

    def served(self, host: Host) -> None:
        """Discard the host's spare disk, which becomes outdated once a process serves from the current disk."""
        if host.label not in self.cluster.watch.distrusted:
            self.spares.pop(host.label, None)

    def ended(self, host: Host) -> None:
        """Handle the exit of a host's process: restart the host, with a disk that the node accepts."""
        host.disk.log.cancel_misdirection()  # The next process is checked against the data that the disk has kept.
        if isinstance(host.ended_by, NodeRemoved) or (rejects_disk(host.ended_by) and self.is_removed(host)):
            self.cluster.trace.count("removed node stopped")
            self.cluster.watch.trust(host.label)
            host.disk = self.spares.pop(host.label, host.disk)
            self.cluster.retire(host)
        elif rejects_disk(host.ended_by):
            self.cluster.trace.count("data directory rejected")
            self._replace(host)
        elif host.ended_by is not None:
            if not fails(host.ended_by):
                raise host.ended_by
            self.cluster.trace.count("ended by its disk")
            # Without a power loss, the next process reads from the page cache the data that a failed sync has lost.
            if self.chance.random() < 0.5:
                host.disk.lose_power(self.chance)
            host.disk.log.heal()
        self.start_later(host, lasting(self.chance))

    def retire_lost(self) -> None:
        """Take the lost hosts out of use whose nodes have been removed."""
        for host in [host for host in self.hosts if host.label in self.lost and self.is_removed(host)]:
            self.cluster.retire(host)

    def restore_once_pending(self, host: Host) -> None:
        """Restore a wiped disk as soon as the cluster reports its node as pending, unless the node stops before."""
        if host.label not in self.cluster.watch.distrusted:
            return
        if self._is_pending(host):
            self.cluster.trace.count("wiped node is pending")
            host.kill()
            self._replace(host)
        else:
            self.timeline.after(PENDING_SEEN_WITHIN_S, partial(self.restore_once_pending, host))

    def _is_pending(self, host: Host) -> bool:
        """Return whether the host is up, and some node lists it among those that ask to join."""
        if host.life is None:
            return False
        node_id = host.up.node.roster.own.id
        rosters = (other.up.node.roster for other in self.cluster.alive)
        return any(applicant.record.id == node_id for roster in rosters for applicant in roster.applicants.values())

    def _replace(self, host: Host) -> None:
        """Restore the host's spare disk. If there is none, the node is lost."""
        if _has(host.ended_by, (EntryDamaged,)):
            return  # The restarted node repairs the entry. It may still have lost other data.
        self.cluster.watch.trust(host.label)
        if host.label in self.spares:
            host.disk = self.spares.pop(host.label)
            host.watch.forgets(host.label)
        elif host is self.damaged:
            self.cluster.trace.count("node lost")
            self.lost[host.label] = None
        else:
            assert host.ended_by is not None
            raise host.ended_by

    def may_damage(self, host: Host) -> bool:
        """Return whether the fault budget allows damage to the host's durable data."""
        has_undetected_loss = self.suspects or self.cluster.watch.maybe_lossy
        if self.fewest_voters < 3 or has_undetected_loss or host not in self.cluster.admitted:
            return False
        return host.serves and (self.damaged is None or self.damaged.repaired or self.is_removed(self.damaged))

    def expect_silent_loss(self, host: Host) -> None:
        """Record that a running host is about to lose data silently.

        It crashes as soon as its peers have seen its log position. No other host crashes first, because only the peers'
        memory can reveal the loss.
        """
        self.damaged = host
        self.cluster.watch.may_forget(host.label)
        self.disarm_crashes()
        self.timeline.after(lasting(self.chance), partial(self._settle, host))

    def disarm_crashes(self) -> None:
        """Cancel the crashes and disk errors that are armed, because only the memory of peers can reveal a loss."""
        for host in self.hosts:
            host.crash_trigger.spare()
            host.disk.log.heal()

    def _settle(self, host: Host) -> None:
        """Kill a host that may have lost data silently, once all its peers have seen the position of its log."""
        if host.label not in self.cluster.watch.maybe_lossy or host.life is None:
            return
        others = [other for other in self.cluster.admitted if other is not host and other.serves]
        if host.serves and any(other.has_seen(host) < host.up.replicas.log.sequence for other in others):
            self.timeline.after(SEEN_WITHIN_S, partial(self._settle, host))
        else:
            self.down(host, self.chance)

    def damages(self, host: Host) -> None:
        """Save a copy of a stopped host's disk before it is damaged."""
        self.damaged = host
        self.spares[host.label] = host.disk.copy()
