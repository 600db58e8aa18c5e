"""F14 to F23, F31: faults of disks. Each spares what the budget says; who refuses to run on what is left gets its
disk as it was before, as an operator with a good copy would do."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

from ostraka_server.disk.log.format import SECTOR
from ostraka_server.disk.log.memory import LOST
from ostraka_server.gateway.routing import SHARDS
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.stack.disk import PLENTY, Disk
from tests.simulation.stack.host import Host
from tests.simulation.stack.injectors.scene import Scene, lasting
from tests.simulation.stack.storage import Interrupted

MARK_LOST = 0.2
"""The share of decays that strike one of the log's marks."""

STEPS_MAX = 20
"""An error comes at one of so many steps of the log's to come."""

HANGING_SLOWNESS, HANG_S = 800, 6.0
"""A disk that is made slower than by this factor also hangs at first, long enough for its node to withdraw."""


class DiskInjectors:
    """`by_fault` holds them all."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._backups: dict[str, tuple[int, Disk]] = {}  # by node: the log's sequence, and all of it
        self.by_fault: Mapping[Fault, Injector] = {
            Fault.DECAY: self._decay,
            Fault.TRUNCATION: self._truncate,
            Fault.STRAY_WRITE: self._stray,
            Fault.STORE_DECAY: self._decay_store,
            Fault.TORN_WRITE: self._tear,
            Fault.IO_ERROR: self._io_error,
            Fault.DISK_FULL: self._fill,
            Fault.SLOW_SYNC: self._slow,
            Fault.WIPED_DISK: self._wipe,
            Fault.STALE_DISK: self._put_back,
            Fault.LOST_STORE: self._lose_store,
        }

    def calm(self) -> None:
        """Disks work again, and are fast. What is damaged stays so."""
        for host in (*self._scene.hosts, *self._scene.cluster.retired):
            host.disk.slowness.clear()
            host.disk.hung_until.clear()
            host.disk.fill(PLENTY)
            host.disk.log.heal()

    def _decay(self, random: Random) -> None:
        """Somebody goes down, and some bytes of its log come back otherwise."""
        host = self._damage(random)
        if host is not None:
            sectors = host.disk.written()
            lost = random.sample(sectors, min(len(sectors), random.choice((1, 1, 2, 5))))
            if random.random() < MARK_LOST:
                lost = random.sample(host.disk.marks(), 1)
            for name, offset in lost:
                host.disk.log.open(name).flip(offset + random.randrange(SECTOR), 1 << random.randrange(8))
            self._scene.fired(Fault.DECAY, len(lost))

    def _truncate(self, random: Random) -> None:
        """Somebody goes down, and a file of its log ends too early."""
        host = self._damage(random)
        if host is not None:
            name = random.choice(host.disk.log.list())
            file = host.disk.log.open(name)
            file.cut(random.randrange(len(file.read(0, 1 << 30))))
            self._scene.fired(Fault.TRUNCATION)

    def _stray(self, random: Random) -> None:
        """One of the next writes of a log goes elsewhere, or nowhere; the node dies soon after. Only where enough
        others are up to see how far its log was: a quorum of those who do not know would go on with it."""
        host = self._scene.target(random)
        if self._scene.may_damage(host) and self._known_beyond(host, -1):
            self._scene.doubts(host)
            self._scene.fired(Fault.STRAY_WRITE)
            by = random.choice((LOST, SECTOR, -SECTOR, 64 * SECTOR))
            host.disk.log.misdirect_write(random.randint(1, 6), by)

    def _io_error(self, random: Random) -> None:
        host = self._scene.target(random)
        if self._scene.may_end(host):
            self._scene.fired(Fault.IO_ERROR)
            host.disk.log.fail(random.randint(1, STEPS_MAX), OSError("I/O error"))

    def _tear(self, random: Random) -> None:
        """The power fails in the middle of some change of the log: of what is not synced any sectors remain. It counts
        when it does."""
        host = self._scene.target(random)
        if self._scene.may_end(host):
            host.disk.log.fail(random.randint(1, STEPS_MAX), Interrupted(power_loss=True, torn=True))

    def _fill(self, random: Random) -> None:
        """A disk fills up, to below the reserve or to the last byte."""
        host = self._scene.target(random)
        if self._scene.may_end(host):
            self._scene.fired(Fault.DISK_FULL)
            host.disk.fill(random.choice((0, 1 << 20)))
            self._scene.timeline.after(lasting(random), lambda: host.disk.fill(PLENTY))

    def _slow(self, random: Random) -> None:
        disk = self._scene.target(random).disk
        self._scene.fired(Fault.SLOW_SYNC)
        name = random.choice(("log", "store", "snapshot"))
        disk.slowness[name] = slowness = random.uniform(50, 1000)
        if slowness > HANGING_SLOWNESS:
            disk.hung_until[name] = self._scene.timeline.now + HANG_S
        self._scene.timeline.after(lasting(random), lambda: disk.slowness.update({name: 1.0}))

    def _lose_store(self, random: Random) -> None:
        """Somebody goes down and loses a store: where the log is cut short, a snapshot has to replace it."""
        host = self._damage(random)
        if host is not None:
            self._scene.fired(Fault.LOST_STORE)
            host.lose_store(self._store(host, random))

    def _decay_store(self, random: Random) -> None:
        """Somebody goes down, and some bytes of a store come back otherwise."""
        host = self._damage(random)
        if host is not None:
            group = self._store(host, random)
            host.watch.store_struck(host.label, group)
            flips = host.disk.decay_store(group, random.choice((1, 1, 3)), random)
            self._scene.fired(Fault.STORE_DECAY, flips)

    def _wipe(self, random: Random) -> None:
        """Somebody comes back with an empty disk, or with nothing but its old identity."""
        host = self._damage(random)
        if host is not None:
            self._scene.fired(Fault.WIPED_DISK)
            kept = host.disk.record if random.random() < 0.5 else None
            host.disk = Disk()
            host.disk.record = kept
            if len(self._scene.cluster.watch.membership.directory.nodes) > self._scene.plan.members:
                self._scene.cluster.move(host, host.config.listen_replica.host)  # Its peers may have been replaced.
            host.watch.distrust(host.label, wiped=True)
            self._scene.restore_once_pending(host)

    def _put_back(self, random: Random) -> None:
        """Somebody comes back with an old copy of its disk, if there is one, and enough others know of a newer."""
        host = self._scene.target(random)
        if not host.serves:
            return
        sequence = host.up.replicas.log.sequence
        before, backup = self._backups.setdefault(host.label, (sequence, host.disk.copy()))
        if before < sequence and self._known_beyond(host, before) and self._scene.may_damage(host):
            self._scene.down(host, random)
            self._scene.damages(host)
            self._scene.disarm_crashes()
            del self._backups[host.label]
            self._scene.fired(Fault.STALE_DISK)
            host.disk = backup
            host.watch.distrust(host.label)

    def _store(self, host: Host, random: Random) -> int:
        """Choose a group whose store is damaged. Where replicas move, it can be any that the host has."""
        return random.choice(sorted(SHARDS if self._scene.plan.placement is None else host.stores or SHARDS))

    def _known_beyond(self, host: Host, sequence: int) -> bool:
        """Whether every quorum that the host may be part of has somebody who is up and saw its log further."""
        others = [other for other in self._scene.hosts if other is not host and not self._scene.is_removed(other)]
        unaware = [other for other in others if not other.serves or other.has_seen(host) <= sequence]
        return len(unaware) + 1 < self._scene.fewest_voters // 2 + 1

    def _damage(self, random: Random) -> Host | None:
        """Somebody that the budget allows to be damaged, down; it comes up again by itself."""
        host = self._scene.target(random)
        if not self._scene.may_damage(host):
            return None
        self._scene.down(host, random)
        self._scene.damages(host)
        return host
