"""Applies each write at most once, however often it has to be sent.

A client registers a session in each shard that it writes to. Each write gets a sequence number in that session, by
which the nodes recognize duplicates. It is resent with identical bytes until its outcome is known or its deadline has
passed. The one exception is rule 9.

Rules for sessions:
1. A client id is registered only once. If the outcome of a registration is unknown, a new id is generated. A delayed
   copy of the request could otherwise revive an evicted session, and allow its writes to be applied a second time.
2. A sequence number belongs to one write and is never reused, regardless of that write's outcome.
3. Each write carries the lowest sequence number that is still in use. All lower numbers have been completed or
   abandoned, so the nodes discard their stored responses and reject delayed copies.
4. The numbers in use span less than `SPAN_MAX`. Beyond that, a new session takes over.

Rules for writes:
5. If no attempt can have been applied, an error applies to the whole write. If the nodes do not know the session, the
   write starts again in a new session.
6. If an attempt may have been applied, the write is in doubt. Only its response or `AnswerLost` ends the doubt. Any
   other error describes only the later attempt that received it, so the write raises OutcomeUnknown.
7. A write that was cancelled or stayed in doubt is never applied after a later write to the same key. The later write
   reports that the abandoned sequence number has ended, or first sends a no-op that does (`abandoned.py`). If a
   cancelled write is part of a batch that continues, later writes that may touch its shard wait for that batch.
   If that batch spans shards, only later writes to the same keys wait.
8. A session has one holder at a time: the event loop, or a write that began on its caller's thread (`direct.py`). The
   loop lends its idle sessions, and takes one back when it needs it. If that one is borrowed, it uses a spare session.
9. A commit that is in doubt is resent without its `reservation`, which does not affect what it does. A leader would
   otherwise reject it before its session could report the outcome of the earlier attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from ostraka._calls.abandoned import AbandonedWrite, AbandonedWrites
from ostraka._calls.caller import ClusterCaller
from ostraka._calls.direct import DirectCall
from ostraka._routing.retries import BACKOFF
from ostraka._shared.exclusive import Exclusive
from ostraka._shared.levels import ACCESS_LEVEL, HAND_OFF_LEVEL
from ostraka._shared.waiting import until
from ostraka.clock import Clock
from ostraka.errors import (
    AnswerLost,
    ClientClosed,
    DeadlineExceeded,
    NoSuchShard,
    NotUpgraded,
    OstrakaError,
    OutcomeUnknown,
    Retryable,
    SessionExpired,
)
from ostraka.v1.common_pb2 import EXPIRED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import Compare

SPAN_MAX: Final = 10_000
"""The maximum span of a session's sequence numbers in use.

It must be below the span that the nodes accept (`machine/sessions.py` in the server).
"""
LAYOUT_SHARE: Final = 0.2
"""The fraction of its timeout for which a client's first write waits for the list of shards.

Without that list, the client registers its session in every shard, so the write needs all of them to be available.
"""
REGISTER_PAUSE_S: Final = 0.05
"""The pause before a client tries again, with a new client id, to register the session that deduplicates its writes."""
REGISTER_RETRY_MIN_S: Final = 0.2
"""The time that a write must have left before its deadline to retry a failed session registration.

It exceeds the time that a failed call usually leaves unused.
"""
REGISTER_GRACE_S: Final = 0.05
"""The time by which the registration of a session may overrun its deadline on a busy machine."""
ABANDONED_POLL_S: Final = 0.01
"""The polling interval of a write that waits until an earlier, cancelled write to its key can no longer be applied."""
CLOSE_TIMEOUT_S: Final = 0.5
"""The time limit for closing a session. Closing is optional, because the nodes eventually evict idle sessions."""

_LOOP: Final = "the event loop"
_BLOCKED: Final = "this write had to wait for an earlier write that was cancelled or timed out and is still in flight"


class _Orphans(NamedTuple):
    """The cancelled writes in a batch that continues."""

    keys: set[bytes]
    spans_shards: bool


class Writer:
    """Gives each write of one client a sequence number and retries it, so that it is applied at most once."""

    def __init__(self, caller: ClusterCaller, clock: Clock, rng: random.Random) -> None:
        self._caller = caller
        self._clock = clock
        self._rng = rng
        self.on_resend: Callable[[], None] = lambda: None
        """Called once for each write that is in doubt, before it is resent without its reservation (rule 9)."""
        self._sessions = WriteSessions(caller, clock, rng)
        self._orphaned: dict[asyncio.Task[None], _Orphans] = {}
        """The tasks that are still sending a batch of partly cancelled writes, with the cancelled writes' keys."""
        self._abandoned: AbandonedWrites[WriteSession] = AbandonedWrites()  # Subscripting fails at interpreter exit.
        self._fencing = 0
        """The number of writes that have chosen a session, but wait for abandoned writes before they use it."""

    async def write(self, command: Command, key: bytes, timeout: float, keys: Sequence[bytes] = ()) -> Reply:
        """Add a sequence number to a write, execute it, and return its successful reply.

        `key` selects the shard. For a batch, `keys` lists all its keys. Raises OstrakaError within `timeout` seconds.
        """
        sessions = self._sessions
        deadline = self._clock.now() + timeout
        keys = keys or (key,)

        direct = self._caller.direct.current()
        if direct:
            reply = await self._write_directly(direct, command, key, keys, deadline)
            if reply is not None:
                return reply

        # An earlier write that was cancelled or stayed in doubt may still arrive, and must not overwrite this one.
        # It is either in a batch that is still being sent (orphaned), or no longer being sent (abandoned).
        if self._orphaned:
            await self._wait_for_orphaned(command, keys, deadline)
        earlier = self._abandoned.of(keys)

        was_evicted = False
        while True:
            session = sessions.current(key)
            if session is None:
                session = await sessions.registered(key, deadline - self._clock.now())
            if earlier:
                self._fencing += 1
                try:
                    await self._fence_off(earlier, session, deadline)
                finally:
                    self._fencing -= 1

            sequence = session.number(command)
            try:
                reply = await self._send(command.SerializeToString(), key, deadline)
            except SessionExpired:
                # `_send` raises this only if no attempt can have been applied, so a new session is safe (rule 5).
                sessions.discard(session)
                if was_evicted:  # The key has probably moved to another shard.
                    await self._caller.refresh(deadline)
                was_evicted = True
            except (asyncio.CancelledError, GeneratorExit, OutcomeUnknown):
                self._abandoned.add(keys, session, sequence)
                raise
            else:
                self._abandoned.forget(earlier)
                return reply
            finally:
                session.end(sequence)

            if self._clock.now() >= deadline:
                raise DeadlineExceeded(f"the cluster repeatedly evicted this client's session for {timeout:g} s")

    def abandon(self, task: asyncio.Task[None], keys: Sequence[bytes], *, spans_shards: bool) -> None:
        """Record that `task` continues to send a write to `keys` whose caller was cancelled."""
        if task not in self._orphaned:
            task.add_done_callback(self._orphaned.pop)
            self._orphaned[task] = _Orphans(set(), spans_shards)
        self._orphaned[task].keys.update(keys)

    @property
    def has_sessions(self) -> bool:
        """Whether any session is registered."""
        return bool(self._sessions.all())

    def take_over(self, ended: Writer) -> None:
        """Continue with the sessions of a writer whose event loop has ended, so that rule 7 holds across loops."""
        self._sessions.take_over(ended._sessions)
        if self._caller.is_unused:  # Otherwise this writer takes over only to close the sessions.
            self._abandoned = ended._abandoned

    def lend_sessions(self) -> None:
        """Let writes on other threads use the sessions that are idle."""
        if not self._fencing:
            self._sessions.lend()

    async def close(self) -> None:
        """Close the client's write sessions in bounded time. This never fails, and writes in flight continue."""
        await self._sessions.close()

    async def _write_directly(
        self, direct: DirectCall, command: Command, key: bytes, keys: Sequence[bytes], deadline: float
    ) -> Reply | None:
        """Execute a write in a borrowed session. Return None, on the event loop, if it has to start again there."""
        session = self._sessions.latest(key)
        if session is not None:
            # A signal handler can interrupt this thread anywhere, so the cleanup is set before the session is taken.
            direct.undo = partial(self._abandon_borrowed, direct, keys, session)

        # Only the event loop can register a session, or wait for earlier writes.
        if session is None or self._orphaned or self._abandoned.mentions(keys) or not session.take(direct):
            await direct.hand_over()
            return None

        sequence = session.number(command)
        try:
            reply = await self._send(command.SerializeToString(), key, deadline)
        except BaseException as error:
            if not direct.is_on_loop:  # A signal handler has raised it.
                raise
            is_outcome_known = isinstance(error, OstrakaError) and not isinstance(error, OutcomeUnknown)
            if not is_outcome_known:
                direct.finish()  # This runs `undo`, which records the write as abandoned.
                raise

            session.end(sequence)
            session.release()
            if not isinstance(error, SessionExpired):
                raise
            self._sessions.discard(session)
            return None

        session.end(sequence)
        session.release()
        return reply

    def _abandon_borrowed(self, direct: DirectCall, keys: Sequence[bytes], session: WriteSession) -> None:
        """Abandon the write of `direct`, unless it has returned its session or has never taken it."""
        if session.holder is direct:
            self._abandoned.add(keys, session, session.end_all())
            session.release()

    async def _wait_for_orphaned(self, command: Command, keys: Sequence[bytes], deadline: float) -> None:
        """Wait for the batches whose cancelled writes could otherwise be applied after this command."""
        shard_of = self._caller.router.shard_of
        shards = set(map(shard_of, keys))
        may_cross_shards = _may_cross_shards(command)
        for task, (own, spans_shards) in list(self._orphaned.items()):
            if spans_shards:
                # That batch may be waiting for another shard, which must not delay all writes to this one.
                must_wait = not own.isdisjoint(keys)
            else:
                must_wait = may_cross_shards or not shards.isdisjoint(map(shard_of, own))
            if must_wait:
                await self._caller.pause(deadline, task)
        if self._clock.now() >= deadline:
            raise self._caller.timed_out(_BLOCKED)

    async def _fence_off(
        self, writes: Sequence[AbandonedWrite[WriteSession]], current: WriteSession, deadline: float
    ) -> None:
        """Wait until the abandoned `writes` can no longer be applied after the next write of the session `current`."""

        def have_ended() -> bool:
            return all(session.take(_LOOP) and session.has_passed(sequence) for _, session, sequence in writes)

        if not await until(self._clock, have_ended, deadline - ABANDONED_POLL_S, poll_s=ABANDONED_POLL_S):
            raise self._caller.timed_out(_BLOCKED)

        # A write makes the nodes reject the ended sequence numbers of its own session. The others need a no-op.
        other_sessions = {session: key for key, session, _ in writes if session is not current}
        for session, key in other_sessions.items():
            command = self._no_op(key, session)
            sequence = session.number(command)
            try:
                await self._send(command.SerializeToString(), key, deadline)
            except SessionExpired:  # The nodes reject all writes of an expired session.
                pass
            except OutcomeUnknown as doubt:  # Only the no-op is in doubt. The caller's write was not sent.
                if doubt.detail.reason != EXPIRED:
                    raise DeadlineExceeded(f"{_BLOCKED}: {doubt.why}") from None
            finally:
                session.end(sequence)

    def _no_op(self, key: bytes, session: WriteSession) -> Command:
        """Build a write in the shard of `key` that changes nothing.

        A user may lack the permissions for a transaction on that key, so it revokes a lease that does not exist.
        """
        command = Command()
        if self._caller.has_credentials and self._caller.router.feature_level >= ACCESS_LEVEL:
            command.revoke.key = key
            command.revoke.lease = session.client  # Both kinds of id are 64 random bits.
        else:
            command.txn.compares.add(key=key, operator=Compare.LESS, version=0)
            command.txn.then.add().delete.key = key
        return command

    async def write_repeatable(self, command: Command, key: bytes, timeout: float) -> Reply:
        """Execute a write that may be applied several times. It needs no session, so it waits for no other write."""
        return await self._send(command.SerializeToString(), key, self._clock.now() + timeout)

    async def _send(self, data: bytes, key: bytes, deadline: float) -> Reply:
        try:
            return await self._caller.call(data, key, write=True, timeout=deadline - self._clock.now())
        except OutcomeUnknown as doubt:
            return await self._repeat(data, key, doubt, deadline)

    async def _repeat(self, data: bytes, key: bytes, doubt: OutcomeUnknown, deadline: float) -> Reply:
        """Resend a write that may or may not have been applied, until its outcome is known or `deadline` has passed."""
        self.on_resend()
        data = _without_reservations(data)
        # These describe the latest attempt.
        attempt = 1
        why = doubt.why
        detail = doubt.detail
        while True:
            now = self._clock.now()
            pause_s = detail.retry_after_ms / 1000 if detail.retry_after_ms else BACKOFF.pause_s(attempt, self._rng)
            again_at = now + pause_s
            if again_at >= deadline:
                raise OutcomeUnknown(f"{why}; sent {_times(attempt)}", detail=detail) from None
            await self._caller.pause(again_at)

            attempt += 1
            self._caller.meter.count_retry()
            try:
                return await self._caller.call(data, key, write=True, timeout=deadline - self._clock.now())
            except AnswerLost:  # The write was applied, so this ends the doubt.
                raise
            except OstrakaError as error:
                if error.detail.never_done:  # The node knows that no earlier attempt was applied either.
                    raise

                # Any other error describes only this attempt, so the write stays in doubt (rule 6).
                why = f"{doubt.why}; then {error.what}: {error.why}"
                detail = error.detail
                # A node rejects a feature before it looks up the session, and its level may lag behind.
                is_transient = isinstance(error, OutcomeUnknown | Retryable | NotUpgraded) or detail.retry_after_ms
                # An expired session had the only record of the earlier attempts.
                if not is_transient or isinstance(error, SessionExpired):
                    raise OutcomeUnknown(why, detail=detail) from None


class WriteSession(Exclusive):
    """A client id that is registered in one shard, which uses it and sequence numbers to detect duplicate writes.

    `key` is any key in that shard. The session's holder is the event loop or a direct call (rule 8).
    """

    __slots__ = ("_ended", "_lowest", "_next", "client", "key", "shard")

    def __init__(self, client: int, shard: int, key: bytes) -> None:
        super().__init__()
        self.take(_LOOP)
        self.client = client
        self.shard = shard
        self.key = key
        self._next = self._lowest = 1
        self._ended: set[int] = set()  # The ended numbers above `_lowest`, which is still in use.

    @property
    def is_full(self) -> bool:
        """Whether the session's sequence numbers in use span the maximum, so that it can take no more writes."""
        return self._next - self._lowest >= SPAN_MAX

    @property
    def is_idle(self) -> bool:
        """Whether the session has no write in flight."""
        return self._next == self._lowest

    def has_passed(self, sequence: int) -> bool:
        """Return whether all writes of the session up to `sequence` have completed or been abandoned.

        The session's next write then makes the nodes reject delayed copies of them.
        """
        return sequence < self._lowest

    def number(self, command: Command) -> int:
        """Assign the session's next sequence number to a write. Pass the number to `end` when the write has ended."""
        sequence = self._next
        self._next += 1
        command.client = self.client
        command.sequence = sequence
        command.answered_below = self._lowest
        return sequence

    def end(self, sequence: int) -> None:
        """Record that the write with the number `sequence` has been completed or abandoned."""
        if sequence != self._lowest:
            self._ended.add(sequence)
            return
        sequence += 1
        while sequence in self._ended:
            self._ended.remove(sequence)
            sequence += 1
        self._lowest = sequence

    def end_all(self) -> int:
        """Record that every write of the session has ended, and return the highest sequence number so far."""
        self._lowest = self._next
        self._ended = set()
        return self._next - 1


class _SessionRegistration(NamedTuple):
    """A request to register a client session in one shard, which all writes to that shard wait for together.

    It has the deadline of the first of those writes.
    """

    task: asyncio.Task[OstrakaError | None]
    deadline: float

    @property
    def error(self) -> OstrakaError | None:
        """The error with which the request to register a session failed, or None if it has not failed."""
        return self.task.result() if self.task.done() and not self.task.cancelled() else None

    def ends_by(self, deadline: float) -> float:
        """Return the time until which a write with `deadline` waits for its session to be registered.

        If both have the same deadline, the write waits slightly longer, because the registration's error names the
        cause.
        """
        return deadline + REGISTER_GRACE_S if self.deadline == deadline else deadline

    def leaves_time_for(self, deadline: float) -> bool:
        """Return whether a write with `deadline` has time to try again if this session registration fails."""
        return deadline > self.deadline + REGISTER_RETRY_MIN_S


class WriteSessions:
    """Registers and tracks one client's session in each shard. Shards use sessions to detect duplicate writes."""

    def __init__(self, caller: ClusterCaller, clock: Clock, rng: random.Random) -> None:
        self._caller = caller
        self._clock = clock
        self._rng = rng
        self._current: dict[int, WriteSession] = {}  # The keys are shard numbers.
        self._spares: dict[int, list[WriteSession]] = {}
        """For each shard, the other usable sessions. A shard needs a second one while its first is borrowed."""
        self._registrations: dict[int, _SessionRegistration] = {}  # The latest registration in each shard.
        self._closed = False

    def current(self, key: bytes) -> WriteSession | None:
        """Take the session of the key's shard for the event loop. Return None if none can accept another write."""
        shard = self._caller.router.shard_of(key)
        session = self._current.get(shard)
        if session is not None and not session.take(_LOOP):  # A thread has borrowed it, and the loop must not wait.
            self._spares.setdefault(shard, []).append(self._current.pop(shard))
            session = None

        if session is None:
            for spare in self._spares.get(shard, ()):
                if spare.take(_LOOP):
                    self._spares[shard].remove(spare)
                    self._current[shard] = spare
                    session = spare
                    break

        if session is None or session.is_full:
            return None
        return session

    def latest(self, key: bytes) -> WriteSession | None:
        """Return the session that the key's shard used last, without taking it. This is thread-safe."""
        return self._current.get(self._caller.router.shard_of(key))

    def all(self) -> list[WriteSession]:
        """Return the sessions of all shards."""
        return list(dict.fromkeys(chain(self._current.values(), *self._spares.values())))

    def take_over(self, ended: WriteSessions) -> None:
        """Move the idle sessions of an object whose event loop has ended to this one."""
        for shard, session in ended._current.items():
            ended._spares.setdefault(shard, []).append(session)
        for shard, sessions in ended._spares.items():
            self._spares.setdefault(shard, []).extend(session for session in sessions if session.is_idle)
        ended._current = {}
        ended._spares = {}

    def lend(self) -> None:
        """Release the idle sessions that the event loop holds, so that threads can take them."""
        for session in self._current.values():
            if session.holder is _LOOP and session.is_idle:
                session.release()

    async def registered(self, key: bytes, timeout: float) -> WriteSession:
        """Return a usable session of the key's shard, registering one if necessary.

        Raises OstrakaError within `timeout` seconds. The write has not been sent in that case.
        """
        deadline = self._clock.now() + timeout
        await self._caller.wait_for_first_refresh(self._clock.now() + LAYOUT_SHARE * timeout)
        while (session := self.current(key)) is None:
            if self._closed:
                raise ClientClosed("close() was called on this client")
            registration = self._registration(key, deadline)
            await self._caller.pause(registration.ends_by(deadline), registration.task)

            error = registration.error
            if not registration.task.done():
                error = self._caller.timed_out(
                    f"the client's write session could not be registered with the key's shard in {timeout:g} s"
                )
            if error is not None:
                # The registration has the deadline of the write that started it, and this one may have more time.
                can_retry = isinstance(error, Retryable) and registration.leaves_time_for(deadline)
                if not can_retry:
                    raise error.again()
        return session

    def _registration(self, key: bytes, deadline: float) -> _SessionRegistration:
        """Return the shard's session registration that is in flight, or start one."""
        shard = self._caller.router.shard_of(key)
        registration = self._registrations.get(shard)
        if registration is None or registration.task.done():
            task = asyncio.create_task(self._register(shard, key, deadline))
            registration = self._registrations[shard] = _SessionRegistration(task, deadline)
        return registration

    def discard(self, session: WriteSession) -> None:
        """Forget a client session that the nodes have evicted, so that the next write registers a new one."""
        self._current = {shard: other for shard, other in self._current.items() if other is not session}
        self._spares = {
            shard: [spare for spare in spares if spare is not session] for shard, spares in self._spares.items()
        }

    async def close(self) -> None:
        """Try to close every session that has no write in flight. This never fails."""
        self._closed = True
        for registration in self._registrations.values():
            registration.task.cancel()
        sessions = self.all()
        self._current = {}
        self._spares = {}
        idle = [session for session in sessions if session.take(_LOOP) and session.is_idle]
        await asyncio.gather(*map(self._close, idle))

    async def _register(self, shard: int, key: bytes, deadline: float) -> OstrakaError | None:
        """Register a session, with a new id for each attempt. Return the error if this does not succeed.

        If the key turns out to be in another shard, return without a session, so that the waiting writes start again.
        """
        why = ""
        while (left := deadline - self._clock.now()) > 0:
            client = self._rng.getrandbits(64) or 1  # On the wire, 0 means no client.
            command = Command()
            command.register.shard = shard
            command.register.client = client
            try:
                reply = await self._caller.call(command.SerializeToString(), key, write=True, timeout=left)
            except OutcomeUnknown as unknown:
                # The id is not used, because a delayed copy of the request could revive its session after an eviction.
                why = unknown.why
            except NoSuchShard as missing:  # The node has missed a split, or a recovery has undone it.
                why = missing.why
                await self._caller.refresh(deadline)
                if self._caller.router.shard_of(key) != shard:
                    return None
            except OstrakaError as error:
                if why and isinstance(error, DeadlineExceeded):
                    break  # The last attempt had almost no time, so the previous error is more useful.
                return error.with_traceback(None)
            else:
                session = WriteSession(client, shard, key)
                # A client that does not know the layout yet learns the shard's number from the reply.
                for number in dict.fromkeys((shard, reply.register.header.shard)):
                    other = self._current.get(number)
                    if other is not None and other.holder is not _LOOP:
                        self._spares.setdefault(number, []).append(other)
                    self._current[number] = session
                return None

            again_at = self._clock.now() + REGISTER_PAUSE_S
            if again_at >= deadline:
                break
            await self._caller.pause(again_at)
        return self._caller.timed_out(
            f"the client's write session could not be registered: {why or 'no time was left'}"
        )

    async def _close(self, session: WriteSession) -> None:
        command = Command()
        command.close.shard = session.shard
        command.close.client = session.client
        data = command.SerializeToString()
        deadline = self._clock.now() + CLOSE_TIMEOUT_S

        with contextlib.suppress(OstrakaError):
            can_hand_off = self._caller.router.feature_level >= HAND_OFF_LEVEL
            if can_hand_off and await self._caller.hand_off(data, session.key, timeout=CLOSE_TIMEOUT_S):
                return
            left = deadline - self._clock.now()
            if left > 0:
                await self._caller.call(data, session.key, write=True, timeout=left)


def _may_cross_shards(command: Command) -> bool:
    """Return whether a write can change keys outside the shard to which it is routed."""
    return command.WhichOneof("request") in ("txn", "fenced", "cross_shard_txns") or bool(command.delete.range_end)


def _without_reservations(data: bytes) -> bytes:
    """Return a serialized write that does not yield to reservations (rule 9)."""
    command = Command.FromString(data)
    txns = command.txn, command.fenced.txn, *command.txns.txns, *command.cross_shard_txns.txns
    yielding = [txn for txn in txns if txn.HasField("reservation")]
    for txn in yielding:
        txn.ClearField("reservation")
    return command.SerializeToString() if yielding else data


def _times(number: int) -> str:
    return "once" if number == 1 else f"{number} times"
