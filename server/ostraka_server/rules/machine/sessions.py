"""Client sessions, which make retried writes take effect at most once and return the same result.

A write carries a client id, a sequence number and `answered_below`. The last never decreases, and says that the client
no longer needs the results of lower sequence numbers.

Rule 1. A write from an unknown client fails with EXPIRED. A write never registers its client, except while a recovery
applies the entries that follow lost ones.
Rule 2. A sequence below `answered_below` fails with EXPIRED. Its result is gone, so its outcome cannot be determined.
Rule 3. A sequence that was already executed returns the saved result and has no other effect.
Rule 4. A sequence `SESSION_WINDOW` or more above `answered_below` fails with INVALID, which bounds the table.
Rule 5. Any other write is executed, and its result is saved even if it is an error (but see `is_final`).

All limits in this module are part of the entry format, because all replicas must evict the same clients and drop the
same results.

Every decision is made at apply, on replicated state, so a new leader knows the same writes. Errors are saved because a
retry could otherwise succeed after its caller has received an error.

A client id must never be registered twice. Otherwise a delayed Register could recreate an evicted session, and a
delayed write would take effect a second time. A client therefore resends an id only if the earlier attempt definitely
had no effect, and an id that is already registered is rejected.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple, cast

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import Level
from ostraka_server.rules.commands.result_codec import decode_result, encode_result
from ostraka_server.rules.commands.results import AnswerLost, Rejected, Result, StagedResult, content_bytes
from ostraka_server.rules.machine.records import decoded, named
from ostraka_server.rules.machine.state_digest import StateDigest
from ostraka_server.wire.record_pb2 import Session as Record

SESSIONS_MAX = 50_000
"""The maximum number of sessions. Beyond it, the least recently used session is evicted."""

OLDER_SESSIONS_MAX = 10_000
"""A further limit on the number of sessions below `Level.MANY_SESSIONS`."""

SESSION_WINDOW = 16_384
"""How far a write's sequence number may be ahead of the oldest write for which its client still awaits a response.

This exceeds the number of calls that an SDK has in flight.
"""

SESSION_ANSWER_BYTES_MAX = 1 << 20
"""The maximum estimated memory of the rows and nested results that are saved for one client's retries.

A result that does not fit is replaced by `AnswerLost`, which records only that the write was applied.
"""

SESSIONS_BYTES_MAX = 64 << 20
"""The maximum memory of the results that a shard saves for retries.

Beyond it, the least recently used sessions are evicted.
"""

RESULT_BYTES = 250
"""The approximate memory of a write's result that is saved for retries, apart from its rows and nested results."""

PREFIX = b"session/"
"""The name prefix of the checkpoint records that store client sessions."""

_INCOMPLETE = b"incomplete sessions"
"""The name of the checkpoint record that exists while `Sessions.is_incomplete` is true."""

_UNKNOWN_CLIENT = Rejected(
    common_pb2.EXPIRED,
    "the client is not registered with this shard, or its session was evicted: register a new client id",
)
_ALREADY_ACKNOWLEDGED = Rejected(
    common_pb2.EXPIRED,
    "the sequence is below an answered_below that this client has sent, so its response is no longer kept: use a "
    "higher sequence for a new write",
)
_BEYOND_WINDOW = Rejected(
    common_pb2.INVALID,
    f"the sequence is {SESSION_WINDOW} or more above answered_below: wait for earlier responses and raise "
    "answered_below",
)


class Session:
    """A record of the results of one client's recent writes, which prevents a retry from being executed twice."""

    __slots__ = ("answered_below", "content_bytes", "results", "used")

    def __init__(self, used: int) -> None:
        self.used = used
        """The logical time of this session's last command, by which the least recently used session is evicted."""
        self.answered_below = 1
        self.results: dict[int, Result] = {}
        """The results of the client's writes by sequence number, until the client acknowledges them."""
        self.content_bytes = 0
        """The estimated memory of the rows and nested results in `results`."""


class Sessions:
    """The client sessions of one shard, which deduplicate retried writes. They are saved in checkpoints."""

    def __init__(self) -> None:
        self._table: OrderedDict[int, Session] = OrderedDict()
        """The sessions by client id, the least recently used first."""
        self._removed: dict[bytes, None] = {}
        """The names of the records of the sessions that were removed since the last call of `changed`."""
        self._bytes = 0
        """The estimated memory of all saved results."""
        self._level = 0
        self.evicted = 0
        """The number of client sessions that were evicted since this replica loaded the shard's state."""
        self.repeats = 0
        """The number of retried writes that were deduplicated since this replica loaded the shard's state."""
        self._uses = 0
        """The logical clock for `Session.used`."""
        self._saved_uses = 0
        """The value of `_uses` at the last call of `changed`."""
        self._was_incomplete = False
        """The value of `is_incomplete` at the last call of `changed`."""
        self.is_incomplete = False
        """Whether a recovery is applying entries whose clients may have registered in entries that are lost."""

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """Load the client sessions from the records of a checkpoint."""
        self.is_incomplete = _INCOMPLETE in records
        self._was_incomplete = self.is_incomplete
        stored = {int.from_bytes(name): decode_session(data) for name, data in named(records, PREFIX)}

        # The order of eviction must survive a restart, because all replicas must evict the same clients.
        for client in sorted(stored, key=lambda client: stored[client].used):
            record = stored[client]
            session = Session(record.used)
            self._table[client] = session
            session.answered_below = record.answered_below
            for sequence, result in record.results:
                self._add(session, sequence, result, content_bytes(result))
            self._uses = record.used
            self._saved_uses = record.used

    def __len__(self) -> int:
        """Return the number of registered clients."""
        return len(self._table)

    def begin_entry(self, level: int, *, follows_loss: bool) -> None:
        """Prepare for an entry at the shard's feature `level`. `follows_loss` means that earlier entries are lost."""
        self._level = level
        self.is_incomplete |= follows_loss

    def has_result(self, client: int, sequence: int) -> bool:
        """Return whether a client's session has saved the result of the write with this sequence number."""
        session = self._table.get(client)
        return session is not None and sequence in session.results

    def register(self, client: int, digest: StateDigest) -> Rejected | None:
        """Register a client, or return an error if the id is in use. `client` must not be 0."""
        if client in self._table:
            return Rejected(common_pb2.INVALID, "this client id is already registered: register a new random id")
        self._uses += 1
        self._table[client] = Session(self._uses)
        digest.registered(client)
        count = len(self._table)
        if count > SESSIONS_MAX or (count > OLDER_SESSIONS_MAX and self._level < Level.MANY_SESSIONS):
            self._evict(digest)
        return None

    def close(self, client: int, digest: StateDigest) -> None:
        """Remove a client's session and its saved results, if the session exists."""
        if client in self._table:
            self._remove(client)
            digest.unregistered(client)

    def enter(self, client: int, sequence: int, answered_below: int, digest: StateDigest) -> Session | Result:
        """Check a write against its session: the client must be known, and the sequence number new and in range.

        Return the saved result or an error, or else the session if the caller must execute the write and `keep` its
        result.
        """
        session = self._table.get(client)
        if session is None:
            # An evicted session may have executed this write already, so a new session could apply it a second time.
            if not self.is_incomplete:
                return _UNKNOWN_CLIENT
            self.register(client, digest)
            session = self._table[client]

        self._uses += 1
        session.used = self._uses
        self._table.move_to_end(client)
        if answered_below > session.answered_below:
            self._drop_acknowledged(session, answered_below)

        result = session.results.get(sequence)
        digest.session_write(client, sequence, session.answered_below, is_retry=result is not None)
        if result is not None:
            self.repeats += 1
            return result
        if sequence < session.answered_below:
            return _ALREADY_ACKNOWLEDGED
        if sequence >= session.answered_below + SESSION_WINDOW:
            return _BEYOND_WINDOW
        return session

    def keep(self, session: Session, sequence: int, result: Result, digest: StateDigest) -> None:
        """Save the result of an executed write in its client's session, so that a retry returns the same result."""
        size = content_bytes(result)
        # An error is always kept, because `AnswerLost` would report the write as applied.
        if size and session.content_bytes + size > SESSION_ANSWER_BYTES_MAX and type(result) is not Rejected:
            result = AnswerLost()
            size = 0
        self._add(session, sequence, result, size)
        while self._bytes > SESSIONS_BYTES_MAX and len(self._table) > 1:
            self._evict(digest)

    def changed(self) -> dict[bytes, bytes | None]:
        """Return the session records that changed since the previous call, with None for a deleted record."""
        changed: dict[bytes, bytes | None] = dict(self._removed)
        # The table is in the order of use, so all changed sessions are at its end.
        for client, session in reversed(self._table.items()):
            if session.used <= self._saved_uses:
                break
            changed[_name(client)] = encode_session(session.used, session.answered_below, session.results)
        if self.is_incomplete != self._was_incomplete:
            changed[_INCOMPLETE] = b"1" if self.is_incomplete else None
            self._was_incomplete = self.is_incomplete

        self._removed.clear()
        self._saved_uses = self._uses
        return changed

    def _add(self, session: Session, sequence: int, result: Result, size: int) -> None:
        session.results[sequence] = result
        session.content_bytes += size
        self._bytes += RESULT_BYTES + size

    def _drop_acknowledged(self, session: Session, answered_below: int) -> None:
        results = session.results
        acknowledged: Iterable[int] = range(session.answered_below, answered_below)
        if answered_below - session.answered_below > len(results):  # A client may skip any number of sequences.
            acknowledged = [sequence for sequence in results if sequence < answered_below]
        for sequence in acknowledged:
            result = results.pop(sequence, None)
            if result is not None:
                size = content_bytes(result)
                session.content_bytes -= size
                self._bytes -= RESULT_BYTES + size
        session.answered_below = answered_below

    def _evict(self, digest: StateDigest) -> None:
        client = next(iter(self._table))
        self._remove(client)
        self.evicted += 1
        digest.unregistered(client)

    def _remove(self, client: int) -> None:
        session = self._table.pop(client)
        self._bytes -= session.content_bytes + RESULT_BYTES * len(session.results)
        self._removed[_name(client)] = None


def is_final(command: Command, result: Result) -> bool:
    """Return whether a write's result must be saved in its client's session and returned to every retry.

    If it is not, the client may send the same write again: to the shard that has its keys, after a conflicting
    transaction or a restore has finished, or in another attempt of a cross-shard transaction.
    """
    if type(result) is not Rejected:
        # A commit returns this if the coordinator has guessed the wrong branch, and another attempt follows.
        return type(result) is not StagedResult

    if result.reason == common_pb2.OUT_OF_BOUNDS:
        # This is final even for a commit, because the counter might allow a retry after the caller has got the error.
        return True
    if result.reason in _RETRYABLE:
        return False
    if command.HasField("commit"):
        # Another attempt may follow a rejected commit, unless the coordinator has sent it to save this error.
        return command.commit.HasField("failure") and result.reason == command.commit.failure.detail.reason
    return True


def is_never_done(command: Command, error: Rejected) -> bool:
    """Return whether a rejected write is certain never to take effect, because every retry gets the same saved error.

    An EXPIRED error does not qualify, because an expired session has no record of other attempts.
    """
    return bool(command.client) and error.reason != common_pb2.EXPIRED and is_final(command, error)


_RETRYABLE = (common_pb2.WRONG_SHARD, common_pb2.CLAIMED, common_pb2.NOT_READY)


class StoredSession(NamedTuple):
    """A client session as decoded from a checkpoint, with the saved results of its writes."""

    used: int
    answered_below: int
    results: Iterator[tuple[int, Result]]


def encode_session(used: int, answered_below: int, results: Mapping[int, Result]) -> bytes:
    """Serialize a client session, with the saved results of its writes, for a checkpoint."""
    record = Record(used=used, answered_below=answered_below)
    for sequence, result in results.items():
        kept = record.answers.add()
        kept.sequence = sequence
        encode_result(kept.answer, result)
    return record.SerializeToString()


def decode_session(data: bytes) -> StoredSession:
    """Parse a client session that was stored in a checkpoint. Raises MalformedRecord."""
    record = decoded(Record, data)
    results = ((kept.sequence, cast(Result, decode_result(kept.answer))) for kept in record.answers)
    return StoredSession(record.used, record.answered_below, results)


def _name(client: int) -> bytes:
    return PREFIX + client.to_bytes(8)
