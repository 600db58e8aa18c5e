"""Writes that take effect once at most, however often they have to be sent.

A client registers a session in each shard that it writes to. Each write gets a number of that session, and is sent in
the very same bytes until an answer tells what became of it or its time is up: the servers know it again by its number.

Of sessions:
1. An id is registered once. Where it is unknown whether that was done, another id is drawn: a copy that came late could
   otherwise bring back a session that the servers had evicted, and with it writes that they had answered.
2. A number belongs to one write, and is never used again, whatever became of that.
3. With each write goes the lowest number that is still unanswered. What lies below was answered or abandoned: the
   servers drop its answers, and refuse a copy of it that comes late.
4. Numbers in use span less than `SPAN_MAX`. Beyond that another session takes over.

Of a write, by what its tries so far have told:
5. None of them can have had an effect: an error says so of the whole write. If the servers do not know the session, the
   write begins anew under another one.
6. Some try may have had an effect, it is in doubt: only its answer, or that it is lost (`AnswerLost`), ends the doubt.
   Whatever else later tries are told, is said of them and not of that one: OutcomeUnknown.
7. A write that was given up, cancelled or in doubt, never takes effect after one made later of the same key. Its number
   is over, and the later write tells the servers so, or has that told first (`abandoned.py`). Only where a cancelled
   write is part of a batch does its command go on: later writes that may be in its shard wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from ostraka._calls.abandoned import GivenUp, Numbered
from ostraka._calls.caller import Caller
from ostraka._routing.retries import backoff
from ostraka.clock import Clock
from ostraka.errors import (
    AnswerLost,
    ClientClosed,
    DeadlineExceeded,
    OstrakaError,
    OutcomeUnknown,
    Retryable,
    SessionExpired,
)
from ostraka.v1.common_pb2 import EXPIRED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import Compare

SPAN_MAX: Final = 10_000
"""Below what the servers take (`machine/sessions.py`)."""
LAYOUT_SHARE: Final = 0.2
"""Of its timeout, a first write waits for the layout. Without that it registers in all shards, and needs them all."""
REGISTER_PAUSE_S: Final = 0.05
"""Before another id is tried."""
REGISTER_AGAIN_S: Final = 0.2
"""More than what a call's tries may leave unused of its time."""
REGISTER_ENDS_WITHIN_S: Final = 0.05
"""Of its deadline, on a busy machine."""
GIVEN_UP_POLL_S: Final = 0.01
"""Between two looks whether the numbers below that of a write that was given up are over."""
CLOSE_TIMEOUT_S: Final = 0.5
"""Closing a session is a courtesy: the servers evict an idle one in time."""

_BEHIND: Final = "a write that was given up before is still under way"


class Writer:
    """The writes of one client, on one event loop."""

    def __init__(self, caller: Caller, clock: Clock, rng: random.Random) -> None:
        self._caller = caller
        self._clock = clock
        self._rng = rng
        self._sessions = Sessions(caller, clock, rng)
        self._abandoned: dict[asyncio.Task[None], list[bytes]] = {}
        """With the keys of the calls that were cancelled."""
        self._given_up = GivenUp[Session]()

    async def write(self, command: Command, key: bytes, timeout: float, keys: Sequence[bytes] = ()) -> Reply:
        """The reply, never an error, to a write about `key`, which is given its number here. `keys`: all of a batch.
        Raises OstrakaError, within `timeout` seconds."""
        sessions, deadline, keys = self._sessions, self._clock.now() + timeout, keys or (key,)
        if self._abandoned:
            await self._until_abandoned_end(command, keys, deadline)
        was_evicted, before = False, self._given_up.of(keys)
        while True:
            session = sessions.current(key) or await sessions.registered(key, deadline - self._clock.now())
            if before:
                await self._leave_behind(before, session, deadline)
            sequence = session.number(command)
            try:
                reply = await self._send(command.SerializeToString(), key, deadline)
            except SessionExpired:
                sessions.discard(session)
                if was_evicted:  # the shard that it was registered with has the key no more
                    await self._caller.refresh(deadline)
                was_evicted = True
            except (asyncio.CancelledError, OutcomeUnknown):
                self._given_up.add(keys, session, sequence)
                raise
            else:
                self._given_up.forget(before)
                return reply
            finally:
                session.end(sequence)
            if self._clock.now() >= deadline:
                raise DeadlineExceeded(f"the servers evicted this client's session again and again for {timeout:g} s")

    def abandon(self, task: asyncio.Task[None], key: bytes) -> None:
        """A caller was cancelled whose write about `key` this task goes on with (rule 7)."""
        if task not in self._abandoned:
            task.add_done_callback(self._abandoned.pop)
        self._abandoned.setdefault(task, []).append(key)

    async def close(self) -> None:
        """Close the sessions, in bounded time. Never fails. Writes that are under way go on."""
        await self._sessions.close()

    async def _until_abandoned_end(self, command: Command, keys: Sequence[bytes], deadline: float) -> None:
        shard_of = self._caller.router.shard_of
        shards, is_anywhere = set(map(shard_of, keys)), _may_be_spread(command)
        for task, own in list(self._abandoned.items()):
            if is_anywhere or not shards.isdisjoint(map(shard_of, own)):
                await self._caller.pause(deadline, task)
        if self._clock.now() >= deadline:
            raise DeadlineExceeded(_BEHIND)

    async def _leave_behind(self, writes: Sequence[Numbered[Session]], present: Session, deadline: float) -> None:
        """Return once a write of the `present` session comes after all that these may yet do (rule 7)."""
        while not all(session.has_passed(sequence) for _, session, sequence in writes):
            if self._clock.now() + GIVEN_UP_POLL_S >= deadline:
                raise DeadlineExceeded(_BEHIND)
            await self._clock.sleep(GIVEN_UP_POLL_S)
        for session, key in {session: key for key, session, _ in writes if session is not present}.items():
            command = _doing_nothing(key)
            sequence = session.number(command)
            try:
                await self._send(command.SerializeToString(), key, deadline)
            except SessionExpired:  # then so are its writes
                pass
            except OutcomeUnknown as doubt:  # of this one: the caller's was not sent
                if doubt.detail.reason != EXPIRED:
                    raise DeadlineExceeded(f"{_BEHIND}: {doubt.why}") from None
            finally:
                session.end(sequence)

    async def _send(self, data: bytes, key: bytes, deadline: float) -> Reply:
        try:
            return await self._caller.call(data, key, write=True, timeout=deadline - self._clock.now())
        except OutcomeUnknown as doubt:
            return await self._repeat(data, key, doubt, deadline)

    async def _repeat(self, data: bytes, key: bytes, doubt: OutcomeUnknown, deadline: float) -> Reply:
        """Send a write that is in doubt until that ends."""
        attempt, why, detail = 1, doubt.why, doubt.detail  # of the error of the latest try
        while True:
            now = self._clock.now()
            until = now + (detail.retry_after_ms / 1000 or backoff(self._rng, attempt))
            if until >= deadline:
                raise OutcomeUnknown(f"{why}; sent {_times(attempt)}", detail=detail) from None
            await self._caller.pause(until)
            attempt += 1
            try:
                return await self._caller.call(data, key, write=True, timeout=deadline - self._clock.now())
            except AnswerLost:
                raise
            except OstrakaError as error:
                if error.detail.never_done:
                    raise
                why, detail = f"{doubt.why}; then {error.what}: {error.why}", error.detail
                may_pass = isinstance(error, OutcomeUnknown | Retryable) or detail.retry_after_ms
                if not may_pass or isinstance(error, SessionExpired):
                    raise OutcomeUnknown(why, detail=detail) from None


class Session:
    """A registered client id, and the numbers of its writes. `key` is one of its shard's."""

    __slots__ = ("_ended", "_lowest", "_next", "client", "key", "shard")

    def __init__(self, client: int, shard: int, key: bytes) -> None:
        self.client = client
        self.shard = shard
        self.key = key
        self._next = self._lowest = 1
        self._ended: set[int] = set()  # above the lowest, which is not

    @property
    def is_full(self) -> bool:
        """Whether numbers span as much as they may."""
        return self._next - self._lowest >= SPAN_MAX

    @property
    def is_idle(self) -> bool:
        """Whether no number is in use."""
        return self._next == self._lowest

    def has_passed(self, sequence: int) -> bool:
        """Whether the next write tells the servers that this number is over."""
        return sequence < self._lowest

    def number(self, command: Command) -> int:
        """Give a write its number, to be ended when nobody wants its answer any more."""
        sequence, self._next = self._next, self._next + 1
        command.client = self.client
        command.sequence = sequence
        command.answered_below = self._lowest
        return sequence

    def end(self, sequence: int) -> None:
        """The write was answered, or abandoned."""
        if sequence != self._lowest:
            self._ended.add(sequence)
            return
        sequence += 1
        while sequence in self._ended:
            self._ended.remove(sequence)
            sequence += 1
        self._lowest = sequence


class _Registration(NamedTuple):
    """A session that is being registered, for all writes that wait for it; by the deadline of the first of them."""

    task: asyncio.Task[OstrakaError | None]
    deadline: float

    @property
    def error(self) -> OstrakaError | None:
        """What went wrong, as far as it has ended."""
        return self.task.result() if self.task.done() and not self.task.cancelled() else None

    def ends_by(self, deadline: float) -> float:
        """Until when a write with this deadline waits for it: a little longer where both end at the same moment, since
        the registration knows what stood in the way."""
        return deadline + REGISTER_ENDS_WITHIN_S if self.deadline == deadline else deadline

    def was_short_for(self, deadline: float) -> bool:
        """Whether a write with this deadline has time for another registration."""
        return deadline > self.deadline + REGISTER_AGAIN_S


class Sessions:
    """The sessions of one client: by shard, the one that takes its writes."""

    def __init__(self, caller: Caller, clock: Clock, rng: random.Random) -> None:
        self._caller = caller
        self._clock = clock
        self._rng = rng
        self._current: dict[int, Session] = {}  # by shard
        self._registrations: dict[int, _Registration] = {}  # by shard, the latest
        self._closed = False

    def current(self, key: bytes) -> Session | None:
        """The session of the key's shard, if there is one that can take another write."""
        session = self._current.get(self._caller.router.shard_of(key))
        return None if session is None or session.is_full else session

    async def registered(self, key: bytes, timeout: float) -> Session:
        """As `current`, once there is a session. Raises OstrakaError, within `timeout` seconds: nothing was sent."""
        deadline = self._clock.now() + timeout
        await self._caller.meet_cluster(self._clock.now() + LAYOUT_SHARE * timeout)
        while (session := self.current(key)) is None:
            if self._closed:
                raise ClientClosed("close() was called")
            registration = self._registration(key, deadline)
            await self._caller.pause(registration.ends_by(deadline), registration.task)
            error = registration.error
            if not registration.task.done():
                error = DeadlineExceeded(f"the client could not be registered with the key's shard in {timeout:g} s")
            if error is not None and not (isinstance(error, Retryable) and registration.was_short_for(deadline)):
                raise error.again()
        return session

    def _registration(self, key: bytes, deadline: float) -> _Registration:
        """The registration that is under way, begun now if there is none."""
        shard = self._caller.router.shard_of(key)
        registration = self._registrations.get(shard)
        if registration is None or registration.task.done():
            task = asyncio.create_task(self._register(shard, key, deadline))
            registration = self._registrations[shard] = _Registration(task, deadline)
        return registration

    def discard(self, session: Session) -> None:
        """The servers do not know this session any more."""
        self._current = {shard: each for shard, each in self._current.items() if each is not session}

    async def close(self) -> None:
        """Close every session that has no write under way, as far as servers can be reached. Never fails."""
        self._closed = True
        for registration in self._registrations.values():
            registration.task.cancel()
        idle = {id(session): session for session in self._current.values() if session.is_idle}
        self._current.clear()
        await asyncio.gather(*map(self._close, idle.values()))

    async def _register(self, shard: int, key: bytes, deadline: float) -> OstrakaError | None:
        """Register, under as many ids as it takes. Returns what went wrong if there is no session."""
        why = ""
        while (left := deadline - self._clock.now()) > 0:
            client = self._rng.getrandbits(64) or 1  # 0 stands for none
            command = Command()
            command.register.shard = shard
            command.register.client = client
            try:
                reply = await self._caller.call(command.SerializeToString(), key, write=True, timeout=left)
            except OutcomeUnknown as unknown:  # rule 1
                why = unknown.why
                again_at = self._clock.now() + REGISTER_PAUSE_S
                if again_at >= deadline:
                    break
                await self._caller.pause(again_at)
            except OstrakaError as error:
                if why and isinstance(error, DeadlineExceeded):
                    break  # the last try had hardly any time: what stood in the way before tells more
                return error.with_traceback(None)
            else:
                session = Session(client, shard, key)
                self._current[shard] = self._current[reply.register.header.shard] = session
                return None
        return DeadlineExceeded(f"the client could not be registered: {why or 'no time was left'}")

    async def _close(self, session: Session) -> None:
        command = Command()
        command.close.shard = session.shard
        command.close.client = session.client
        with contextlib.suppress(OstrakaError):
            await self._caller.call(command.SerializeToString(), session.key, write=True, timeout=CLOSE_TIMEOUT_S)


def _may_be_spread(command: Command) -> bool:
    """Whether it may change keys of other shards than that of its own key."""
    return command.WhichOneof("request") in ("txn", "fenced") or bool(command.delete.range_end)


def _doing_nothing(key: bytes) -> Command:
    """A write in the shard of this key: no version is below 0."""
    command = Command()
    command.txn.compares.add(key=key, operator=Compare.LESS, version=0)
    command.txn.then.add().delete.key = key
    return command


def _times(number: int) -> str:
    return "once" if number == 1 else f"{number} times"
