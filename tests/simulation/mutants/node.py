"""Bugs in the components around consensus: the driver, the log, the store and the handshake."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ostraka_server.base.config import Config
from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import NO_BALLOT
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.disk.directory.rollback_guard import RollbackGuard
from ostraka_server.replica.disk.directory.storage import Storage, open_log
from ostraka_server.replica.disk.log import AcceptorLog, RecoveredGroup
from ostraka_server.replica.disk.store import Store
from ostraka_server.replica.disk.store.snapshot import Image, MemoryImage
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.group_calls import GroupCalls
from ostraka_server.replica.shard.snapshots.installer import Installer
from ostraka_server.routing.peers.admission.member_levels import SupportedLevel
from ostraka_server.rules.machine import Machine
from ostraka_server.services.cluster.upgrade import Upgrade
from ostraka_server.services.hosting import replicas
from tests.simulation.mutants.mutant import WAKES_AT, Patches, decided_through, method

EARLIER = 25
"""Some bugs become active this number of slots earlier, because complete nodes batch calls into fewer slots."""


def forgets_a_flush() -> Patches:
    """A flush writes the applied slot without the changed rows."""
    original = Store.write

    def write(self: Store, delta: Any) -> None:
        original(self, delta if delta.state.applied_slot < WAKES_AT else delta._replace(changes={}))

    return [patch.object(Store, "write", write)]


def reads_without_read_index() -> Patches:
    """A replica serves linearizable reads from its local state, without a read index."""
    original = GroupCalls.submit

    def submit(self: GroupCalls, call: Call) -> None:
        if call.is_read and self._applier.has_state:
            self.read_locally(call)
        else:
            original(self, call)

    return [method(GroupCalls, "submit", submit, lambda calls: decided_through(calls._replica) + EARLIER)]


def old_directories_accepted() -> Patches:
    """A node accepts a log that is shorter than its peers have seen it."""
    record, check_own = RollbackGuard.record_peer_sequence, RollbackGuard.check_own

    def see(self: RollbackGuard, node: str, sequence: int) -> None:
        known = self._seen.get(node, 0)
        record(self, node, sequence if known < WAKES_AT else max(sequence, known))

    def check_unless_active(self: RollbackGuard, recovered: int, sequence: int, directory: Path) -> None:
        if sequence < WAKES_AT:
            check_own(self, recovered, sequence, directory)

    return [
        patch.object(RollbackGuard, "record_peer_sequence", see),
        patch.object(RollbackGuard, "check_own", check_unless_active),
    ]


def wiped_disks_accepted() -> Patches:
    """A node that returns with its identity but without its data starts an empty log, and its peers accept that."""

    def open_or_create(config: Config, cluster: int, storage: Storage, *, must_exist: bool) -> AcceptorLog:
        return open_log(config, cluster, storage, must_exist=False)

    return [patch.object(replicas, "open_log", open_or_create), *old_directories_accepted()]


def snapshot_resets_the_promise() -> Patches:
    """Installing a snapshot resets the group's promise, both in memory and in the log."""
    truncate, install = AcceptorLog.truncate, Group.install

    def reset_and_truncate(self: AcceptorLog, group: int, base: int) -> None:
        state = self._state_to_change(group)
        if base > max(state.decided_through, WAKES_AT - EARLIER):  # Only a snapshot goes beyond that slot.
            self._set(group, state._replace(promised=NO_BALLOT))
        truncate(self, group, base)

    def forget(self: Group, machine: Machine, now: float) -> None:
        install(self, machine, now)
        if machine.applied_slot > WAKES_AT - EARLIER:
            self.replica.acceptor.promised = NO_BALLOT

    return [patch.object(AcceptorLog, "truncate", reset_and_truncate), patch.object(Group, "install", forget)]


def log_cut_too_early() -> Patches:
    """The log is truncated through a slot that the store has written but not synced."""
    original = Store.checkpoint

    def checkpoint(self: Store) -> int | None:
        written = self.state()
        return written.applied_slot if written is not None and written.applied_slot >= WAKES_AT else original(self)

    return [patch.object(Store, "checkpoint", checkpoint)]


UNIT_TEST_STORE_BYTES = 32 * 1024
"""The maximum size of the stores in unit tests."""


def snapshot_not_synced() -> Patches:
    """A received snapshot replaces the store although only its first sector is durable."""
    original = MemoryImage.sync

    def sync(self: MemoryImage) -> None:
        if self.size <= UNIT_TEST_STORE_BYTES:
            original(self)
        else:  # The simulator would take an empty file for a removed store, and report another invariant.
            self.durable = self.read(0, 512)

    return [patch.object(MemoryImage, "sync", sync)]


def log_cut_before_the_snapshot() -> Patches:
    """The log is truncated through a snapshot's slot before the snapshot is installed."""
    original = Installer.install

    async def install(self: Installer, image: Image, slot: int) -> bool:
        if slot >= WAKES_AT - EARLIER and not self._group.replica.leads and slot >= self._group.needs_through:
            await self._truncate_log(self._group.id, slot)
            await self._clock.sleep(0.5)  # Simulates the installation of a large snapshot.
        return await original(self, image, slot)

    return [patch.object(Installer, "install", install)]


def damage_is_a_torn_tail() -> Patches:
    """Reported damage is ignored, as if nothing had been accepted in those slots."""
    original = AcceptorLog.__init__

    def intact(group: RecoveredGroup) -> RecoveredGroup:
        return replace(group, faulty=tuple(faulty for faulty in group.faulty if faulty.slot < WAKES_AT - EARLIER))

    def init(self: AcceptorLog, *arguments: Any) -> None:
        original(self, *arguments)
        self.recovered = {group: intact(each) for group, each in self.recovered.items()}

    return [patch.object(AcceptorLog, "__init__", init)]


def raises_before_all_know() -> Patches:
    """A leader assumes that every node supports its own feature level, also when an operator finishes the upgrade."""
    original, obstacle = Upgrade._supported_levels.fget, Upgrade._obstacle
    assert original is not None

    def is_awake(self: Upgrade) -> bool:
        return any(group.machine.applied_slot >= WAKES_AT - EARLIER for group in self._groups.values())

    def known(self: Upgrade) -> Mapping[str, SupportedLevel]:
        reported: Mapping[str, SupportedLevel] = original(self)
        assumed = {node: SupportedLevel(HIGHEST, level.since) for node, level in reported.items()}
        return assumed if is_awake(self) else reported

    def overlook(self: Upgrade, node: str) -> str:
        return "" if is_awake(self) and self._is_connected(node) else obstacle(self, node)

    return [patch.object(Upgrade, "_supported_levels", property(known)), patch.object(Upgrade, "_obstacle", overlook)]
