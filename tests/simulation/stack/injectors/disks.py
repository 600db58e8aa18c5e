"""F14 to F23, F31: disk faults.

Each stays within the fault budget. If a node rejects its damaged disk, the disk is restored, as an operator with a good
copy would do.
"""

from collections.abc import Mapping
from random import Random

from ostraka_server.replica.disk.log.format import SECTOR
from ostraka_server.routing.gateway.routing import SHARDS
from tests.server.replica.disk.log.memory import LOST
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.stack.injectors.context import Scene, lasting
from tests.simulation.stack.simulator.disk import PLENTY, Disk, Stalls
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.storage import Interrupted
from tests.simulation.trace import Trace

MARK_LOST = 0.2
"""The share of the corruptions that hit one of the log's marks."""

STEPS_MAX = 20
"""An error is injected into one of the log's next `STEPS_MAX` I/O steps."""

HANGING_SLOWNESS, HANG_S = 800, 6.0
"""A disk that is made slower than by this factor also hangs at first, long enough for its node to withdraw."""

COPY_S_PER_BYTE = 5e-8
"""This times the slowness is the time for copying one byte of a store. A store of 100 kB then needs up to 5 s."""

BAD_DISKS = 0.15, 0.7, 2.0, 2.9, Stalls(2.5, 4.0), Stalls(2.5, 10.0), Stalls(1.0, 4.0), Stalls(0.4, 1.0)
"""The durations of every sync, and the stalls, among which `spoil` chooses. None of them counts as a hung disk."""


def spoil(host: Host, trace: Trace, random: Random) -> None:
    """Make a host's disk slow, or let it stall periodically, until `Disk.restore_speed` is called."""
    host.disk.restore_speed()
    fault = random.choice(BAD_DISKS)
    if isinstance(fault, Stalls):
        trace.note(f"- the disk of {host.name} stalls for {fault.length_s} s in every {fault.period_s} s")
        host.disk.stalls = fault._replace(first_at=random.uniform(0, fault.period_s))
    else:
        trace.note(f"- each sync of {host.name} takes {fault} s")
        host.disk.sync_s = fault


class DiskInjectors:
    """The injectors of disk faults, listed in `by_fault`."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._backups: dict[str, tuple[int, Disk]] = {}  # by node: the log's sequence number and a disk copy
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
        """End all I/O errors, slowness and lack of space. Damaged data stays damaged."""
        for host in (*self._scene.hosts, *self._scene.cluster.retired):
            host.disk.slowness.clear()
            host.disk.restore_speed()
            host.disk.seconds_per_byte = 0.0
            host.disk.hung_until.clear()
            host.disk.fill(PLENTY)
            host.disk.log.heal()

    def _decay(self, random: Random) -> None:
        """Stop a host, and flip some bits in its log."""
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
        """Stop a host, and truncate one of its log files."""
        host = self._damage(random)
        if host is not None:
            name = random.choice(host.disk.log.list())
            file = host.disk.log.open(name)
            file.cut(random.randrange(len(file.read(0, 1 << 30))))
            self._scene.fired(Fault.TRUNCATION)

    def _stray(self, random: Random) -> None:
        """Misdirect or lose one of a log's next writes, and crash the node soon afterwards.

        This requires enough running peers to observe the log's position. Otherwise a quorum that is unaware of the loss
        could continue with the node.
        """
        host = self._scene.target(random)
        if self._scene.may_damage(host) and self._known_beyond(host, -1):
            self._scene.expect_silent_loss(host)
            self._scene.fired(Fault.STRAY_WRITE)
            by = random.choice((LOST, SECTOR, -SECTOR, 64 * SECTOR))
            host.disk.log.misdirect_write(random.randint(1, 6), by)

    def _io_error(self, random: Random) -> None:
        host = self._scene.target(random)
        if self._scene.may_end(host):
            self._scene.fired(Fault.IO_ERROR)
            host.disk.log.fail(random.randint(1, STEPS_MAX), OSError("I/O error"))

    def _tear(self, random: Random) -> None:
        """Cut the power during a write to the log, so that any subset of the unsynced sectors survives.

        The fault is counted when it happens.
        """
        host = self._scene.target(random)
        if self._scene.may_end(host):
            host.disk.log.fail(random.randint(1, STEPS_MAX), Interrupted(power_loss=True, torn=True))

    def _fill(self, random: Random) -> None:
        """Fill a disk, either completely or until less than the reserve is free."""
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
        if name == "snapshot":
            disk.seconds_per_byte = slowness * COPY_S_PER_BYTE

        def end() -> None:
            disk.slowness[name] = 1.0
            if name == "snapshot":
                disk.seconds_per_byte = 0.0

        self._scene.timeline.after(lasting(random), end)

    def _lose_store(self, random: Random) -> None:
        """Stop a host and delete one of its stores. If the log is truncated, a snapshot must replace the store."""
        host = self._damage(random)
        if host is not None:
            self._scene.fired(Fault.LOST_STORE)
            host.lose_store(self._store(host, random))

    def _decay_store(self, random: Random) -> None:
        """Stop a host, and corrupt some bytes of one of its stores."""
        host = self._damage(random)
        if host is not None:
            group = self._store(host, random)
            host.watch.store_struck(host.label, group)
            flips = host.disk.decay_store(group, random.choice((1, 1, 3)), random)
            self._scene.fired(Fault.STORE_DECAY, flips)

    def _wipe(self, random: Random) -> None:
        """Restart a host with a disk that is empty or has only the node's identity."""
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
        """Restart a host from an old copy of its disk, if one exists and enough peers have seen a later state."""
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
        """Return whether every quorum with the host has a running peer that saw its log beyond `sequence`."""
        others = [other for other in self._scene.hosts if other is not host and not self._scene.is_removed(other)]
        unaware = [other for other in others if not other.serves or other.has_seen(host) <= sequence]
        return len(unaware) + 1 < self._scene.fewest_voters // 2 + 1

    def _damage(self, random: Random) -> Host | None:
        """Stop and return a host that the fault budget allows to be damaged. It restarts automatically."""
        host = self._scene.target(random)
        if not self._scene.may_damage(host):
            return None
        self._scene.down(host, random)
        self._scene.damages(host)
        return host
