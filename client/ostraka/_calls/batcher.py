"""Puts, gets and other small writes, batched: those that are made in the same turn of the event loop share one command.

A command costs about the same, here and on every node, whatever is in it: a number in the session, a place in the log,
an answer. So calls that are made at the same time share that cost.

Rules:
1. A call waits for the end of its turn of the loop. Where there are several shards it also waits while other batches
   are under way, unless its own is full or far larger: callers who are answered by many shards would else ask at ever
   more moments, until each is in a batch of its own. It waits for `HELD_SHARE` of its time at most, and for no
   batch that seems to hang: that takes over `HELD_S`, and `HELD_TIMES` as long as quick ones have lately.
   Batches that leave together also share messages, turns and syncs of the nodes.
   A call that stays alone is sent by its caller's own task.
2. The calls of a batch share what becomes of its command: an error is true of each of them.
3. A refusal may be meant for one of them only, or for batches: then each call is sent by itself.
4. A call that is cancelled cannot be taken out of a batch that was sent, since a write in doubt is repeated in the
   same bytes. The batch goes on for the others, and the writer holds later writes of the shard back until it has ended.
   When all of its calls are cancelled, so is the batch.
5. A batch of writes goes by its lowest key, as it does on the nodes: its shard may have been split, and the session has
   to be one of the part that answers.
6. Gets of all shards share a batch, since any node can answer it, and wait for no others. Where it is refused, as it is
   when a shard would keep the others waiting, they go by shards for `APART_S`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Final, Generic, TypeVar

from ostraka._calls.caller import Caller
from ostraka._calls.writer import Writer
from ostraka._codec import by_key, get_result, put_result
from ostraka.clock import Clock, Timer, next_turn
from ostraka.errors import (
    ConnectionLost,
    InvalidRequest,
    NotUpgraded,
    OstrakaError,
    OutcomeUnknown,
    TooLarge,
    from_wire,
)
from ostraka.transport.connection import resolve_in_halves
from ostraka.v1.common_pb2 import CLAIMED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.values import KeyValue, PutResult

CALLS_MAX: Final = 256
"""In one command."""
CALL_BYTES_MAX: Final = 4096
"""A larger put costs by its bytes, and gets a command of its own. So a command has a MiB at most."""

HELD_S: Final = 0.05
HELD_TIMES: Final = 8
"""Where all is slow, a fixed time would break batches up, and make it slower still."""
TIMES_KEPT: Final = 16
HELD_SHARE: Final = 0.05
"""Of a call's timeout."""
FAR_LARGER: Final = 4
"""A batch with over so many times the calls that are under way would hardly grow by waiting for their callers."""
APART_S: Final = 5.0
ANY_SHARD: Final = -1

Row = tuple[bytes, bytes]
"""Key and value."""
Asked = TypeVar("Asked")
Answer = TypeVar("Answer")
Task = asyncio.Task[None]


class Batcher:
    """The puts and gets of one client that have no options, and its other writes about one key or lock."""

    def __init__(self, caller: Caller, writer: Writer, clock: Clock) -> None:
        self._caller = caller
        self._writer = writer
        self._clock = clock
        self._puts = _Queue(self._send_puts, caller, clock, interrupted=OutcomeUnknown, abandon=writer.abandon)
        self._gets = _GetQueue(self._send_gets, caller, clock, interrupted=ConnectionLost)
        self._writes = _Queue(self._send_writes, caller, clock, interrupted=OutcomeUnknown, abandon=writer.abandon)

    def put(self, key: bytes, value: bytes, timeout: float) -> Coroutine[Any, Any, PutResult]:
        """To be awaited. Raises OstrakaError, within `timeout` seconds."""
        if not key or len(key) + len(value) > CALL_BYTES_MAX:  # what is refused must not have others in doubt
            return self._put_alone(key, value, timeout)
        return self._puts.call((key, value), key, timeout)

    def get(self, key: bytes, timeout: float) -> Coroutine[Any, Any, KeyValue | None]:
        """To be awaited. Raises OstrakaError, within `timeout` seconds."""
        return self._gets.call(key, key, timeout)

    async def write(self, command: Command, key: bytes, timeout: float) -> Reply:
        """The reply, never an error, to any write that a `BatchRequest` takes. Raises OstrakaError, within `timeout`
        seconds."""
        if command.ByteSize() > CALL_BYTES_MAX:
            return await self._writer.write(command, key, timeout)
        deadline = self._clock.now() + timeout
        reply = await self._writes.call((key, command), key, timeout)
        if not reply.HasField("error"):
            return reply
        if reply.error.detail.reason == CLAIMED and (remaining := deadline - self._clock.now()) > 0:
            # A member of a batch cannot wait for a cross-shard transaction to finish, but a command of its own can.
            return await self._writer.write(command, key, remaining)
        raise from_wire(reply.error, write=True, origin="in a batch")

    async def close(self) -> None:
        """Return once every batch has ended, which closing the caller brings about."""
        for queue in (self._puts, self._gets, self._writes):
            await queue.close()

    async def _put_alone(self, key: bytes, value: bytes, timeout: float) -> PutResult:
        command = Command()
        command.put.key, command.put.value = key, value
        return put_result((await self._writer.write(command, key, timeout)).put)

    async def _send_puts(self, rows: Sequence[Row], timeout: float) -> Sequence[PutResult]:
        if len(rows) == 1:
            return [await self._put_alone(*rows[0], timeout)]
        keys, values = zip(*rows, strict=True)
        command = Command()
        command.puts.keys.extend(keys)
        command.puts.values.extend(values)
        last = (await self._writer.write(command, min(keys), timeout, keys)).put.header.revision
        return [PutResult(revision) for revision in range(last - len(rows) + 1, last + 1)]

    async def _send_writes(self, writes: Sequence[tuple[bytes, Command]], timeout: float) -> Sequence[Reply]:
        key, command = min(writes, key=lambda each: each[0])
        if len(writes) == 1:
            return [await self._writer.write(command, key, timeout)]
        batch = Command()
        batch.batch.commands.extend([command for _, command in writes])
        response = (await self._writer.write(batch, key, timeout, [key for key, _ in writes])).batch
        for reply in response.replies:
            if (result := reply.WhichOneof("result")) not in (None, "error"):
                getattr(reply, result).header.shard = response.header.shard
        return response.replies

    async def _send_gets(self, keys: Sequence[bytes], timeout: float) -> Sequence[KeyValue | None]:
        command = Command()
        if len(keys) == 1:
            command.get.key = keys[0]
            return [get_result((await self._read(command, keys[0], timeout)).get)]
        different = list(dict.fromkeys(keys))
        command.gets.keys.extend(different)
        command.gets.any_shards, command.gets.takes_columns = self._caller.is_divided, True
        page = (await self._read(command, keys[0], timeout)).range
        if page.count < len(different):  # the answer was full: the rest is asked for again
            looked_at = frozenset(different[: page.count])
            keys = list(takewhile(looked_at.__contains__, keys))
        return list(map(by_key(page).get, keys))

    async def _read(self, command: Command, key: bytes, timeout: float) -> Reply:
        return await self._caller.read(command.SerializeToString(), key, timeout=timeout)


class _Call(Generic[Asked, Answer]):
    """What is asked for, who waits for it, and in which batch it is at present."""

    __slots__ = ("answer", "asked", "batch")

    def __init__(self, asked: Asked, answer: asyncio.Future[Answer], batch: _Batch[Asked, Answer]) -> None:
        self.asked = asked
        self.answer = answer
        self.batch = batch

    def complete(self, answer: Answer) -> None:
        """Let its caller go on, unless that was cancelled."""
        if not self.answer.done():
            self.answer.set_result(answer)


class _Batch(Generic[Asked, Answer]):
    """Calls that are sent together, with a deadline for all."""

    def __init__(self, deadline: float, calls: Sequence[_Call[Asked, Answer]] = ()) -> None:
        self.calls = list(calls)
        for call in calls:
            call.batch = self
        self.deadline = deadline
        self.held: Timer | None = None
        """While it waits for others."""
        self.task: Task | None = None
        """Once the batch is sent. Until then a call that is cancelled is just left out."""

    @property
    def waiting(self) -> list[_Call[Asked, Answer]]:
        """The calls whose callers still wait."""
        return [call for call in self.calls if not call.answer.done()]

    def fail(self, error: Exception) -> None:
        """Have it raised by every call."""
        for call in self.waiting:
            call.answer.set_exception(error.again() if isinstance(error, OstrakaError) else error)


class _Queue(Generic[Asked, Answer]):
    """Calls of one kind: the batches that grow in this turn of the loop, and those under way."""

    def __init__(
        self,
        send: Callable[[Sequence[Asked], float], Awaitable[Sequence[Answer]]],
        caller: Caller,
        clock: Clock,
        *,
        interrupted: type[OstrakaError],
        abandon: Callable[[Task, bytes], None] = lambda *_: None,
    ) -> None:
        """`send` asks for a whole batch, within so many seconds, and gives the answers in the same order: at least that
        of the first call; the others are sent again. `interrupted` is raised where somebody cancels a batch's task.
        `abandon` is told of the task of a batch that goes on with a call whose caller was cancelled, and its key."""
        self._send = send
        self._caller = caller
        self._clock = clock
        self._interrupted = interrupted
        self._abandon = abandon
        self._growing: dict[tuple[int, float], _Batch[Asked, Answer]] = {}
        self._new: list[tuple[tuple[int, float], _Batch[Asked, Answer]]] = []
        """Those that began in this turn."""
        self._under_way: dict[_Batch[Asked, Answer], float] = {}
        """When each was sent."""
        self._took = deque([0.0], maxlen=TIMES_KEPT)
        """Seconds, of the latest batches."""
        self._unanswered = 0
        self._tasks: set[Task] = set()

    async def call(self, asked: Asked, key: bytes, timeout: float) -> Answer:
        """Its answer. Raises OstrakaError, within `timeout` seconds. Calls share a batch that are about the same shard
        and have the same timeout."""
        loop, name = self._caller.check_loop(), (self._shard_of(key), timeout)
        batch, is_first = self._growing.get(name), not (self._unanswered or self._growing)
        if batch is None or len(batch.calls) == CALLS_MAX:
            if batch is not None and batch.held is not None:
                self._release(name, batch)
            batch = self._growing[name] = _Batch(self._clock.now() + timeout)
            if not (self._new or is_first):
                loop.call_soon(self._flush)
            self._new.append((name, batch))
        call: _Call[Asked, Answer] = _Call(asked, loop.create_future(), batch)
        batch.calls.append(call)
        self._unanswered += 1
        try:
            if is_first and await self._stays_alone(call):
                return await self._send_alone(batch)
            return await call.answer
        except asyncio.CancelledError:
            self._leave(call.batch, key)
            raise
        finally:
            self._unanswered -= 1
            del call, batch  # or an exception and this frame, which its traceback holds, would keep each other

    def _shard_of(self, key: bytes) -> int:
        return self._caller.shard_of(key)

    async def _stays_alone(self, call: _Call[Asked, Answer]) -> bool:
        """Wait for the end of the turn. Where other calls came meanwhile, all are sent as batches."""
        try:
            await next_turn()
        except asyncio.CancelledError:
            call.answer.cancel()
            self._flush()
            raise
        if self._unanswered > 1:
            self._flush()
            return False
        self._new.clear()
        self._growing.clear()
        return True

    async def _send_alone(self, batch: _Batch[Asked, Answer]) -> Answer:
        """In the caller's own task: another one would cost two turns of the loop."""
        self._under_way[batch] = now = self._clock.now()
        try:
            return (await self._send([batch.calls[0].asked], batch.deadline - now))[0]
        finally:
            self._has_landed(batch)
            batch.calls = []  # or the call and its batch would keep each other

    async def close(self) -> None:
        """Return once every batch has ended."""
        self._release_held()
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _leave(self, batch: _Batch[Asked, Answer], key: bytes) -> None:
        """A caller of this batch was cancelled."""
        if batch.task is not None:
            self._abandon(batch.task, key)
            if not batch.waiting:
                batch.task.cancel()

    def _flush(self) -> None:
        """The turn of the loop is over: no more calls for its batches, or only while others are under way."""
        new, self._new = self._new, []
        held_up_to = self._held_up_to()
        for name, batch in new:
            if len(batch.calls) <= held_up_to:
                until = self._clock.now() + min(self._hangs_after(), HELD_SHARE * name[1])
                batch.held = self._clock.call_at(until, partial(self._release, name, batch))
            else:
                self._release(name, batch)

    def _held_up_to(self) -> int:
        """Batches of so many calls at most are better sent once others have landed."""
        if not (self._under_way and self._caller.is_divided):
            return 0
        since = self._clock.now() - self._hangs_after()
        awaited = sum(len(batch.calls) for batch, sent_at in self._under_way.items() if sent_at > since)
        return min(CALLS_MAX - 1, FAR_LARGER * awaited)

    def _hangs_after(self) -> float:
        """By the lower quartile: a slow shard is not to set the pace."""
        return max(HELD_S, HELD_TIMES * sorted(self._took)[len(self._took) // 4])

    def _release(self, name: tuple[int, float], batch: _Batch[Asked, Answer]) -> None:
        """No more calls for this batch."""
        if self._growing.get(name) is batch:
            del self._growing[name]
        if batch.held is not None:
            batch.held.cancel()
            batch.held = None
        self._under_way[batch] = self._clock.now()
        self._start(batch).add_done_callback(lambda _: self._has_landed(batch))

    def _has_landed(self, batch: _Batch[Asked, Answer]) -> None:
        self._took.append(self._clock.now() - self._under_way.pop(batch))
        if self._growing:
            self._release_held(above=self._held_up_to())

    def _release_held(self, above: int = 0) -> None:
        for name, batch in list(self._growing.items()):
            if batch.held is not None and len(batch.calls) > above:
                self._release(name, batch)

    def _start(self, batch: _Batch[Asked, Answer]) -> Task:
        task = asyncio.create_task(self._run(batch))
        self._tasks.add(task)
        task.add_done_callback(partial(self._end, batch))
        return task

    def _end(self, batch: _Batch[Asked, Answer], task: Task) -> None:
        self._tasks.discard(task)
        batch.calls = []  # or they and their batch would keep each other

    def _divided(self, calls: Sequence[_Call[Asked, Answer]]) -> Iterable[Sequence[_Call[Asked, Answer]]]:
        """How the calls of a batch that was refused are sent again (rule 3)."""
        return [[call] for call in calls]

    async def _run(self, batch: _Batch[Asked, Answer]) -> None:
        """Send the batch and complete its calls."""
        calls, deadline = batch.waiting, batch.deadline
        if not calls:
            return
        batch.calls, batch.task = calls, asyncio.current_task()
        try:
            answers = await self._send([call.asked for call in calls], deadline - self._clock.now())
        except (InvalidRequest, TooLarge, NotUpgraded) as refusal:
            if len(calls) == 1:
                return batch.fail(refusal)
            for part in self._divided(calls):
                self._start(_Batch(deadline, part))
        except asyncio.CancelledError:
            batch.fail(self._interrupted("the task that carried this call was cancelled"))
            raise
        except Exception as error:  # whatever it is, those who wait have to know
            batch.fail(error)
        else:
            if len(answers) < len(calls):
                self._start(_Batch(deadline, calls[len(answers) :]))
            answered = list(zip(calls, answers, strict=False))
            await resolve_in_halves(answered, self._unanswered, lambda each: each[0].complete(each[1]))


class _GetQueue(_Queue[bytes, Answer]):
    """Gets, by their keys: those of all shards share a batch (rule 6)."""

    _mixes = True

    def _shard_of(self, key: bytes) -> int:
        return ANY_SHARD if self._mixes else self._caller.shard_of(key)

    def _held_up_to(self) -> int:
        return 0 if self._mixes else super()._held_up_to()

    def _divided(self, calls: Sequence[_Call[bytes, Answer]]) -> Iterable[Sequence[_Call[bytes, Answer]]]:
        by_shard: dict[int, list[_Call[bytes, Answer]]] = {}
        for call in calls:
            by_shard.setdefault(self._caller.shard_of(call.asked), []).append(call)
        if len(by_shard) < 2:
            return super()._divided(calls)
        if self._mixes:
            self._mixes = False
            self._clock.call_at(self._clock.now() + APART_S, self._mix_again)
        return by_shard.values()

    def _mix_again(self) -> None:
        self._mixes = True
