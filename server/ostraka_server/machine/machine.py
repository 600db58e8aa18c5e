"""The deterministic state machine of one shard. Nothing here awaits, reads a clock or draws a random number.

Every result follows from the payloads of slots 1, 2, 3, ... in that order. DESIGN.md lists the invariants.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from google.protobuf.message import DecodeError

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import BatchRequest, Command
from ostraka.v1.kv_pb2 import CompactRequest, DeleteRequest, LeasedPutRequest, PutRequest, PutsRequest, TxnRequest
from ostraka.v1.lock_pb2 import FencedRequest
from ostraka.v1.session_pb2 import CloseRequest, RegisterRequest
from ostraka_server.commands.results import (
    BatchResult,
    CompactResult,
    DeleteResult,
    Done,
    PutResult,
    Rejected,
    Result,
    TxnResult,
)
from ostraka_server.commands.txn_validation import needs_leases
from ostraka_server.commands.validation import (
    refuse_batch,
    refuse_client,
    refuse_fenced,
    refuse_leased_put,
    refuse_leasing,
    refuse_many,
    refuse_shape,
    refuse_transaction_shape,
)
from ostraka_server.levels import Level
from ostraka_server.machine.entry import decode_entry
from ostraka_server.machine.key_range import KeyRange
from ostraka_server.machine.lease.handlers import KINDS, Lessor
from ostraka_server.machine.lease.leases import LEASES_MAX
from ostraka_server.machine.mvcc.cache import Cache
from ostraka_server.machine.mvcc.deleting import rows_to_delete
from ostraka_server.machine.mvcc.history import History
from ostraka_server.machine.mvcc.layers import Layers, RowsAt
from ostraka_server.machine.mvcc.revision_times import RevisionTimes
from ostraka_server.machine.mvcc.rows import Base, Rows, row_put
from ostraka_server.machine.records import Records
from ostraka_server.machine.sessions import Session, Sessions, is_answer
from ostraka_server.machine.state_digest import StateDigest
from ostraka_server.machine.txn.claims import Span, spans
from ostraka_server.machine.txn.participant import CLAIMED, TRANSACTING, Participant
from ostraka_server.machine.txn.staging import Staging
from ostraka_server.values import Delta, MachineState, Row
from ostraka_server.wire.entry_pb2 import Split


class Machine:
    """Applies the decided entries of one shard, starting from the checkpoint `base` with the state `state`."""

    def __init__(self, base: Base, state: MachineState, *, group: int = 1, cache: Cache | None = None) -> None:
        """`base` is the group's own checkpoint or, directly after a split, the checkpoint of its parent."""
        self._layers = Layers(base, cache or Cache())
        self.key_range = KeyRange(group)
        """The shard's key range. Callers must not modify it."""
        self._history, self._times, self._sessions = History(), RevisionTimes(), Sessions()
        self.staging = Staging(self.key_range)
        """The staged parts of cross-shard transactions. Callers must not modify them."""
        self.lessor = Lessor(self._layers, self.key_range, self.staging.claims, lambda: self._level)
        """The leases and locks. Callers must not modify them."""
        self._participant = Participant(group, self._layers, self.lessor, self.staging, self.rows_at)
        leases, locks = self.lessor.leases, self.lessor.locks
        self._records = Records(
            base.records(), (self.key_range, self._history, self._times, self._sessions, leases, locks, self.staging)
        )
        self._applied_slot, self._revision, self._digest, self._level = state
        self._flushed_slot = self._flushing_slot = state.applied_slot
        self._flushed_compact_revision = self._flushing_compact_revision = self._history.compact_revision
        self._flushed_range = self._flushing_range = self.key_range.range

    @property
    def applied_slot(self) -> int:
        """The last slot whose entry was applied; 0 before the first."""
        return self._applied_slot

    @property
    def revision(self) -> int:
        """The shard's counter of applied writes; 1 when it is empty."""
        return self._revision

    @property
    def digest(self) -> bytes:
        """16 bytes over the effects of every slot so far: equal on all replicas with the same `applied_slot`."""
        return self._digest

    @property
    def level(self) -> int:
        """The shard's feature level, which limits what it executes and what its leader proposes (`levels.py`)."""
        return self._level

    def rebase(self, base: Base) -> None:
        """Switch to another checkpoint with the same contents."""
        self._layers.rebase(base)

    def apply(self, slot: int, payload: bytes) -> list[Result]:
        """Execute a decided entry and return one result per command, in order.

        This is deterministic, and no command can make it raise. It raises UnknownEntry, without changing anything, if
        this release cannot execute the payload. Any other exception comes from the checkpoint and leaves the machine
        unusable.
        """
        assert slot == self._applied_slot + 1, f"slot {slot} after slot {self._applied_slot}"
        level, wall_ms, group_ms, commands, split, ballot = decode_entry(slot, payload)
        digest = StateDigest(self._digest, slot)
        if level > self._level:
            previous, self._level = self._level, level
            digest.raise_level(level)
            if previous < Level.LEASES <= level:
                self.lessor.begin(wall_ms, digest)
        before, key_range = self._revision, self.key_range
        self.lessor.locks.changes.clear()
        if not key_range.is_whole and slot == key_range.divided_at + 1:
            self.lessor.divide()
            self.staging.divide()
        if self._level >= Level.TRANSACTIONS:
            self.staging.see(ballot)
            self._participant.slot = slot
        if group_ms:
            self._revision = self.lessor.pass_time(group_ms, before, digest)
        results = [self._execute(data, digest) for data in commands]
        if split is not None and self._level >= Level.SHARDS:
            self._split(slot, split, digest)
        if self._revision != before:
            digest.made_at(self._times.note(wall_ms, self._revision))
        self._applied_slot, self._digest = slot, digest.value()
        return results

    def _split(self, slot: int, split: Split, digest: StateDigest) -> None:
        if self.key_range.split(slot, split.group, split.at, self._revision):
            digest.split(split.group, split.at)

    def _execute(self, data: bytes, digest: StateDigest) -> Result:
        result: Result
        try:
            command = Command.FromString(data)
        except DecodeError:
            result = Rejected(common_pb2.INVALID, "the command is not a valid protobuf message")
        else:
            client = command.client
            result = self._once(client, command, digest) if client else self._perform(command, digest)
        if type(result) is Rejected:
            digest.refuse(result.reason)
        return result

    def _once(self, client: int, command: Command, digest: StateDigest) -> Result:
        """Execute a write at most once, even if its client retries it."""
        sequence = command.sequence
        found = self._sessions.enter(client, sequence, command.answered_below, digest)
        if not isinstance(found, Session):
            return found
        result = self._perform(command, digest)
        if is_answer(command, result):
            self._sessions.keep(found, sequence, result, digest)
        return result

    def _perform(self, command: Command, digest: StateDigest) -> Result:
        kind = command.WhichOneof("request")
        if kind == "token_floor" and self._level < Level.TOKEN_BASE:
            return _UNKNOWN
        if not self.key_range.is_whole and kind is not None:
            refused = self.key_range.refuse(kind, getattr(command, kind))
            if refused is not None:
                return _SPREAD if self._level >= Level.TRANSACTIONS and kind in _MAY_BE_SPREAD else refused
        if kind == "txn" and self._level < Level.LEASES and needs_leases(command.txn):
            return _UNKNOWN  # Reject it like an older release, which does not know these fields.
        if self.staging.claims and kind is not None and self._is_claimed(kind, getattr(command, kind)):
            return CLAIMED
        if kind == "puts":
            return refuse_many(command.puts) or self._put_many(command.puts, digest)
        if kind == "put":
            put = command.put
            return refuse_shape(put) or self._put(put, digest)
        if kind == "delete":
            return refuse_shape(command.delete) or self._delete(command.delete, digest)
        if kind == "txn":
            return refuse_transaction_shape(command.txn) or self._transact(kind, command.txn, digest)
        if kind == "compact":
            return self._compact(command.compact, digest)
        if kind == "register" and not command.client:
            return refuse_client(command.register) or self._register(command.register, digest)
        if kind == "close" and not command.client:
            return refuse_client(command.close) or self._close(command.close, digest)
        if kind is not None and kind in TRANSACTING and self._level >= Level.TRANSACTIONS:
            return self._transact(kind, getattr(command, kind), digest)
        return self._perform_leasing(kind, command, digest) if self._level >= Level.LEASES else _UNKNOWN

    def _transact(self, kind: str, request: Any, digest: StateDigest) -> Result:
        result, self._revision = TRANSACTING[kind](self._participant, request, self._revision, digest)
        return result

    def _is_claimed(self, kind: str, request: Any) -> bool:
        """Return whether the request conflicts with a claim. The kinds in `TRANSACTING` do their own check."""
        return kind not in TRANSACTING and self.staging.claims.conflict_with(self.wanted(kind, request))

    def wanted(self, kind: str | None, request: Any) -> Sequence[Span]:
        """Return the spans that a request reads or changes. It must wait for conflicting claims on them."""
        return [*spans(kind, request), *self.lessor.goes_with(kind, request)]

    def _perform_leasing(self, kind: str | None, command: Command, digest: StateDigest) -> Result:
        if kind is not None and kind in KINDS:
            request = getattr(command, kind)
            if (refused := refuse_leasing(request)) is not None:
                return refused
            result, self._revision = KINDS[kind](self.lessor, request, self._revision, digest)
            return result
        if kind == "leased_put":
            return refuse_leased_put(command.leased_put) or self._put_leased(command.leased_put, digest)
        if kind == "fenced":
            return refuse_fenced(command.fenced) or self._perform_fenced(command.fenced, digest)
        if kind == "batch":
            return refuse_batch(command.batch) or self._perform_batch(command.batch, digest)
        return _UNKNOWN

    def _perform_fenced(self, request: FencedRequest, digest: StateDigest) -> Result:
        """Execute the write if all of its fences hold."""
        if (refused := self.lessor.refuse_fences(request)) is not None:
            return refused
        return self._perform(cast(Command, request), digest)  # It has the same field names as a Command.

    def _perform_batch(self, request: BatchRequest, digest: StateDigest) -> BatchResult:
        results = [self._perform(each, digest) for each in request.commands]
        for result in results:
            if type(result) is Rejected:
                digest.refuse(result.reason)
        return BatchResult(self._revision, cast(Sequence[Any], results))

    def _register(self, request: RegisterRequest, digest: StateDigest) -> Done | Rejected:
        return self._sessions.register(request.client, digest) or Done(self._revision)

    def _close(self, request: CloseRequest, digest: StateDigest) -> Done:
        self._sessions.close(request.client, digest)
        return Done(self._revision)

    def _put(self, request: PutRequest, digest: StateDigest) -> PutResult:
        self.lessor.leases.detach((request.key,))
        return self._write(request, digest)

    def _write(self, request: PutRequest, digest: StateDigest) -> PutResult:
        key = request.key
        prev = self._layers.get(key)
        self._revision = revision = self._revision + 1
        row = row_put(key, request.value, prev, revision)
        self._layers.put(row, prev)
        digest.put(row)
        return PutResult(revision, prev if request.prev_kv else None)

    def _put_leased(self, request: LeasedPutRequest, digest: StateDigest) -> PutResult | Rejected:
        leases = self.lessor.leases
        if request.ttl_ms and leases.is_free(request.lease) and len(leases) < LEASES_MAX:
            digest.lease(request.lease, leases.grant(request.lease, request.ttl_ms, of_key=True).deadline_ms)
        lease = self.lessor.lease_for(request)
        if isinstance(lease, Rejected):
            return lease
        result = self._write(request.put, digest)
        self.lessor.attach(request.put, lease, digest)
        return result

    def _put_many(self, request: PutsRequest, digest: StateDigest) -> PutResult:
        rows = self._layers.put_many(request.keys, request.values, self._revision)
        self._revision += len(rows)
        digest.put_many(rows)
        self.lessor.leases.detach(request.keys)
        return PutResult(self._revision, None)

    def _delete(self, request: DeleteRequest, digest: StateDigest) -> DeleteResult | Rejected:
        found = rows_to_delete(self._layers, request)
        if isinstance(found, Rejected):
            return found
        rows = found.rows
        if rows:
            self._revision += 1
            digest.delete(self._revision, rows)
            for row in rows:
                self._layers.delete(row, self._revision)
            self.lessor.leases.detach(row.key for row in rows)
        return DeleteResult(self._revision, len(rows), rows if request.prev_kv else ())

    def read_transaction(self, request: TxnRequest) -> TxnResult | Rejected:
        """Execute a read-only transaction on the current state."""
        return self._participant.read(request, self._revision)

    def _compact(self, request: CompactRequest, digest: StateDigest) -> CompactResult | Rejected:
        revision = request.revision
        refused = self._history.compact(revision, self._revision)
        if refused is not None:
            return refused
        self._times.prune(revision)
        digest.compact(revision)
        return CompactResult(self._revision)

    def get(self, key: bytes) -> Row | None:
        """The row of `key`, or None if it does not exist."""
        return self._layers.get(key)

    @property
    def rows(self) -> Rows:
        """The current rows."""
        return self._layers

    def rows_at(self, revision: int) -> Rows | Rejected:
        """Return the rows at `revision` (0 for the current rows), or an error if it is compacted or in the future."""
        if revision in (0, self._revision):
            return self._layers
        return self._history.refuse_read(revision, self._revision) or RowsAt(self._layers, revision)

    def revision_at(self, unix_ms: int) -> int:
        """Return the last revision created by this time, according to the leaders' clocks.

        A future time yields the current revision. The result may already be compacted.
        """
        return self._times.revision_at(unix_ms)

    @property
    def compact_revision(self) -> int:
        """The oldest readable revision, or 0 if the shard was never compacted."""
        return self._history.compact_revision

    @property
    def reclaimable_revision(self) -> int:
        """The `compact_revision` stored in the checkpoint. The store may delete rows that ended by this revision.

        It must keep rows that were compacted later. After a restart they are readable until the log has been replayed.
        """
        return self._flushed_compact_revision

    @property
    def flushed_range(self) -> tuple[bytes, bytes]:
        """The shard's key range as stored in the checkpoint. Rows outside it belong to other shards."""
        return self._flushed_range

    def has_result(self, client: int, sequence: int) -> bool:
        """Return whether the session has a saved result, successful or not, for this sequence number."""
        return self._sessions.has_result(client, sequence)

    @property
    def sessions(self) -> int:
        """The number of registered clients."""
        return len(self._sessions)

    @property
    def evictions(self) -> int:
        """The number of sessions evicted since this machine was created."""
        return self._sessions.evicted

    @property
    def repeats(self) -> int:
        """The number of retried writes that got their saved result, since this machine was created."""
        return self._sessions.repeats

    @property
    def unflushed_entries(self) -> int:
        """The number of applied entries that no completed flush covers."""
        return self._applied_slot - self._flushed_slot

    @property
    def unflushed_bytes(self) -> int:
        """The estimated memory of the changes that no completed flush covers."""
        return self._layers.size_bytes

    def begin_flush(self) -> Delta | None:
        """Return the changes since the previous flush, to be written in one transaction, or None if there are none.

        The delta is immutable, so another thread may write it while the machine continues. A failed write may be
        retried with the same delta. Call `end_flush` before starting another flush.
        """
        if self._flushing_slot == self._applied_slot:
            return None
        frozen = self._layers.begin_flush(self._applied_slot)
        self._flushing_slot = self._applied_slot
        self._flushing_compact_revision, self._flushing_range = self._history.compact_revision, self.key_range.range
        past = frozen.past(self._flushing_compact_revision)
        state = MachineState(self._applied_slot, self._revision, self._digest, self._level)
        return Delta(frozen.rows, past, self._records.changed(), state)

    def end_flush(self) -> None:
        """Record that the checkpoint now contains the delta from `begin_flush`."""
        self._layers.end_flush()
        self._flushed_slot = self._flushing_slot
        self._flushed_compact_revision, self._flushed_range = self._flushing_compact_revision, self._flushing_range


_UNKNOWN = Rejected(common_pb2.INVALID, "the command carries no write that is known here")
_MAY_BE_SPREAD = frozenset(("txn", "delete", "fenced", "stage", "commit", "resolve"))
_SPREAD = Rejected(common_pb2.WRONG_SHARD, "some of the requested keys or locks are not in this shard: try again")
