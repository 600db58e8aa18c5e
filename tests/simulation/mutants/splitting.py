"""Bugs in splitting shards and in routing requests to them."""

from collections.abc import Iterable, Iterator
from typing import Any
from unittest.mock import patch

from ostraka.v1.common_pb2 import LINEARIZABLE
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.base.values import Delta
from ostraka_server.replica.disk.store import ChildCopy, child_copy
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.routing.coordination import ranges
from ostraka_server.routing.coordination.scatter import Scatter
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine import ChildShard, KeyRange, Machine
from ostraka_server.rules.machine.sessions import Sessions
from ostraka_server.services.hosting.child_shards import ChildShards
from ostraka_server.services.hosting.replica_splits import ReplicaSplits
from tests.simulation.mutants.mutant import WAKES_AT, Patches, method


def _split_slot(domain: KeyRange) -> int:
    return domain.split_slot


def foreign_keys_served() -> Patches:
    """A shard serves requests without checking that their keys are in its range."""

    def check(self: KeyRange, spec: object, request: Any) -> Rejected | None:
        return None

    return [method(KeyRange, "check", check, _split_slot)]


def snapshots_overtake_splits() -> Patches:
    """A snapshot of the parent is installed before the child shard has its own store."""

    async def await_stores(self: ChildShards, splits: Iterable[ChildShard]) -> None:
        pass

    return [patch.object(ChildShards, "await_stores", await_stores)]


def sessions_stay_behind() -> Patches:
    """A child shard starts without its parent's sessions."""
    original = ReplicaSplits.borrow_store

    def begin(self: ReplicaSplits, parent: ReplicaSplits, machine: Machine) -> None:
        original(self, parent, machine)
        if machine.key_range.began >= WAKES_AT:
            machine._sessions.__dict__.update(Sessions().__dict__)

    return [patch.object(ReplicaSplits, "borrow_store", begin)]


def borrowers_flushed() -> Patches:
    """A stopping node flushes a child shard that has no store yet into its empty file."""

    def is_barred(self: Flusher) -> bool:
        applier = self._applier
        return applier.is_store_frozen or (applier.borrows_store and applier.machine.key_range.began < WAKES_AT)

    return [patch.object(Flusher, "_is_blocked_by_split", property(is_barred))]


def waiting_flushes_dropped() -> Patches:
    """A prepared copy keeps only its two latest waiting flushes. This alone is harmless, because the gap is noticed."""
    original = ChildCopy.record

    def record(self: ChildCopy, after_slot: int, delta: Delta) -> None:
        original(self, after_slot, delta)
        if self.waiting_flushes > 2:
            self._backlog.popleft()

    return [patch.object(ChildCopy, "record", record)]


def incomplete_copies_used() -> Patches:
    """A prepared copy that has missed a flush is used, because its last slot is that of the split."""
    return [*waiting_flushes_dropped(), patch.object(child_copy, "_check_follows", lambda flush, slot: None)]


def one_revision_for_all() -> Patches:
    """All shards are read at the revision of the first shard."""
    original = ranges._Parts.__init__

    def divide(self: Any, scatter: Scatter, request: RangeRequest) -> None:
        original(self, scatter, request)
        first = self.all[0].revision
        for part in self.all if first >= WAKES_AT else ():
            part.revision = first

    return [patch.object(ranges._Parts, "__init__", divide)]


def positions_guessed() -> Patches:
    """The position is read first, and the rows are then read at a later revision."""
    original = ranges._PageBuilder.requests

    def requests(self: Any, parts: Any) -> Iterator[RangeRequest]:
        for request in original(self, parts):
            if request.revision >= WAKES_AT and not parts._scatter.call.request.HasField("position"):
                request.revision, request.strength = 0, LINEARIZABLE
                request.ClearField("ahead")
            yield request

    return [patch.object(ranges._PageBuilder, "requests", requests)]
