"""Transactions that read first and then write: optimistic, committed all at once.

    @client.transactional
    async def transfer(tx, source, target, amount):
        funds = int((await tx.get(source)).value)
        if funds < amount:
            raise ValueError("not enough")
        tx.put(source, str(funds - amount))
        tx.put(target, str(int((await tx.get(target)).value) + amount))

Nothing is locked. Reads note what they saw, writes are collected. At the end one `txn` does the writes if all that was
read is still so; else the function is run again. So it may run several times, and should do nothing but that.
"""

from __future__ import annotations

import asyncio
import inspect
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from ostraka._codec import END_OF_KEYS, Fence, Leased, as_bytes, key_or_range, key_range, next_key
from ostraka.clock import Clock
from ostraka.errors import Aborted, OutcomeUnknown, TooLarge
from ostraka.txn import Compare, Delete, Operation, Put, Txn, mod_revision
from ostraka.v1 import kv_pb2
from ostraka.values import KeyValue, TxnResult

if TYPE_CHECKING:
    from ostraka.aio import Client

__all__ = ["Transaction"]

Result = TypeVar("Result")
Bytes = bytes | str

PATIENCE_S: Final = 0.5
"""So long a transaction waits for its turn to be tried again: whoever has it may take long over it."""
PAUSE_S: Final = 0.002
PAUSE_MAX_S: Final = 0.05
"""Between the tries of who has its turn: at most so much more each time, up to so much."""

_PUT_NOW: Final = 0
"""Stands for the revisions of what the transaction itself has put."""


class Transaction:
    """Made by `Client.transaction`, or given to the function that `Client.transact` runs.

        async with client.transaction() as tx:
            found = await tx.get("counter")
            tx.put("counter", str(int(found.value) + 1))

    Leaving the block commits; `Aborted` is raised if somebody has changed what was read. An exception within it drops
    all writes. What is read may be of different moments until the commit finds that all of it holds at once."""

    def __init__(
        self, client: Client, fence: Fence | Iterable[Fence] | None, timeout: Callable[[], float | None]
    ) -> None:
        """Use `Client.transaction`. `timeout`: of the next call."""
        self._client = client
        self._fence = fence
        self._timeout = timeout
        self._reads: dict[bytes, KeyValue | None] = {}
        self._ranges: list[Compare] = []
        self._writes = Writes()
        self._required: list[Compare] = []
        self._outcome: bool | Exception | None = None
        """What `commit` returns or raises; None until it has ended."""
        self.revision = 0
        """Of the commit; 0 before it, and where there was nothing to do."""

    async def get(self, key: Bytes) -> KeyValue | None:
        """The key as the transaction sees it, with what it has put itself; None if it does not exist."""
        raw = as_bytes(key)
        if self._writes.has(raw):
            return self._writes.get(raw)
        if raw not in self._reads:
            found = await self._client.get(raw, timeout=self._left())
            self._reads.setdefault(raw, found)  # another task may have read it meanwhile, and counts on that
        return self._reads[raw]

    async def range(
        self, start: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None
    ) -> list[KeyValue]:
        """The keys of [start, end) or with a prefix, in order, as the transaction sees them. Others may then neither
        change nor delete one of them, nor create another, until the commit."""
        first, last = key_range(start, end, prefix)
        scan = self._client.range(first, None if last == END_OF_KEYS else last, timeout=self._left())
        found = {kv.key: kv async for kv in scan}
        assert scan.position is not None, "it was read"
        parts = scan.position.wire.parts
        for number, part in enumerate(parts):
            until = parts[number + 1].start if number + 1 < len(parts) else last
            compare = kv_pb2.Compare(key=max(part.start, first), range_end=until, unchanged_since=part.revision)
            self._ranges.append(Compare(compare))
        return self._writes.over(found, first, last)

    def put(self, key: Bytes, value: Bytes, *, lease: Leased | int | None = None) -> None:
        """Set the key, if the transaction commits."""
        self._check_open()
        self._writes.put(Put(as_bytes(key), as_bytes(value), lease=lease))

    def delete(self, key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> None:
        """Delete one key, the keys of [key, end), or all keys with a prefix, if the transaction commits."""
        self._check_open()
        self._writes.delete(*key_or_range(key, end, prefix))

    def require(self, *compares: Compare) -> None:
        """Have these hold when it commits, too: `tx.require(held(lock))`."""
        self._check_open()
        self._required.extend(compares)

    async def commit(self) -> bool:
        """Do all writes at once. False, and nothing is done, if what was read does not hold any more. Raises Aborted if
        that does, and what it requires does not. A second call only tells what came of the first."""
        if self._outcome is None:
            self._outcome = OutcomeUnknown("the commit was cancelled, or is still under way")
            try:
                self._outcome = await self._commit()
            except Exception as error:
                self._outcome = error
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    async def _commit(self) -> bool:
        operations = list(self._writes.operations())
        if not operations and not self._required and self._fence is None:
            return await self.holds()
        unchanged = self._unchanged()
        reads = [Txn(unchanged)] if self._required else []  # tells which of the two has failed
        done = await self._txn([*unchanged, *self._required], then=operations, otherwise=reads, fence=self._fence)
        self.revision = done.revision
        if not done.succeeded and reads and done[reads[0]].succeeded:
            raise Aborted("what it requires does not hold")
        return done.succeeded

    async def _was_overtaken(self) -> bool:
        """Whether others have changed what it had read, and it has surely done nothing."""
        return not await self.holds() if self._outcome is None else self._outcome is False

    def _left(self) -> float | None:
        """The timeout of a read. After the commit that is the client's: nothing can be aborted any more."""
        return self._timeout() if self._outcome is None else None

    def _check_open(self) -> None:
        if self._outcome is not None:
            raise RuntimeError("the transaction has ended: what is written now would never take effect")

    async def holds(self) -> bool:
        """Whether all that was read is so at one moment."""
        compares = self._unchanged()
        return len(compares) < 2 or (await self._txn(compares)).succeeded

    async def _txn(self, compares: list[Compare], **rest: Any) -> TxnResult:
        try:
            return await self._client.txn(compares, **rest, timeout=self._timeout())
        except TooLarge as error:
            if self._ranges:
                error.add_note("What a transaction has read is compared: each key, and a range once for each shard.")
            raise

    def _unchanged(self) -> list[Compare]:
        of_keys = [mod_revision(key) == (0 if kv is None else kv.mod_revision) for key, kv in self._reads.items()]
        return [*of_keys, *self._ranges]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and not await self.commit():
            raise Aborted("what it had read was changed before it ended")
        self._outcome = self._outcome or False


class Writes:
    """What a transaction is going to do: no key twice."""

    def __init__(self) -> None:
        self._puts: dict[bytes, Put | None] = {}
        """None where the key is to be deleted."""
        self._gone: list[tuple[bytes, bytes]] = []
        """Ranges to be deleted, but for later puts."""

    def put(self, put: Put) -> None:
        """Instead of whatever was to be done with the key."""
        self._puts[as_bytes(put.key)] = put

    def delete(self, key: bytes, range_end: bytes) -> None:
        """One key, or a range."""
        if not range_end:
            self._puts[key] = None
            return
        self._gone.append((key, range_end))
        for each in [each for each in self._puts if _within(each, key, range_end)]:
            del self._puts[each]

    def has(self, key: bytes) -> bool:
        """Whether it says what becomes of a key."""
        return key in self._puts or any(_within(key, *each) for each in self._gone)

    def get(self, key: bytes) -> KeyValue | None:
        """What a key becomes."""
        put = self._puts.get(key)
        return None if put is None else KeyValue(key, as_bytes(put.value), _PUT_NOW, _PUT_NOW, _PUT_NOW)

    def over(self, found: dict[bytes, KeyValue], start: bytes, range_end: bytes) -> list[KeyValue]:
        """The keys of a range, after it."""
        kept: dict[bytes, KeyValue | None] = {key: kv for key, kv in found.items() if not self.has(key)}
        kept.update((key, self.get(key)) for key in self._puts if _within(key, start, range_end))
        return [kv for key in sorted(kept) if (kv := kept[key]) is not None]

    def operations(self) -> Iterator[Operation[Any]]:
        """For a `txn`, which puts no key that it deletes."""
        for key, put in self._puts.items():
            if put is not None:
                yield put
            elif not any(_within(key, *each) for each in self._gone):
                yield Delete(key)
        puts = sorted(key for key, put in self._puts.items() if put is not None)
        for start, range_end in self._gone:
            for key in puts:
                if _within(key, start, range_end):
                    if start < key:
                        yield _DeleteRange(start, key)
                    start = next_key(key)
            if range_end == END_OF_KEYS or start < range_end:
                yield _DeleteRange(start, range_end)


def _within(key: bytes, start: bytes, range_end: bytes) -> bool:
    return start <= key and (range_end == END_OF_KEYS or key < range_end)


class _DeleteRange(Operation[None]):
    def __init__(self, start: bytes, range_end: bytes) -> None:
        self._keys = start, range_end

    writes = True

    def put_into(self, operation: kv_pb2.Operation) -> None:
        operation.delete.key, operation.delete.range_end = self._keys

    def result(self, response: kv_pb2.OperationResponse) -> None:
        return None


class Queue:
    """Of one client's transactions that have met others: one at a time is tried again. So they do not keep one another
    from committing, however many want the same keys."""

    def __init__(self, pause: Callable[..., Awaitable[None]]) -> None:
        """`pause` returns at a time, or once a task has ended."""
        self._pause = pause
        self._turn = asyncio.Lock()

    async def enter(self, deadline: float) -> bool:
        """Whether it was one's turn by then, and `leave` has to follow."""
        entering = asyncio.ensure_future(self._turn.acquire())
        try:
            await self._pause(deadline, entering)
        except BaseException:
            if not entering.cancel():
                self.leave()
            raise
        return not entering.cancel()

    def leave(self) -> None:
        """The next one may try."""
        self._turn.release()


class Tries:
    """Of one function, until it commits."""

    def __init__(self, repeating: Repeating, fence: Fence | Iterable[Fence] | None, timeout: float) -> None:
        self._of = repeating
        self._fence = list(fence) if isinstance(fence, Iterator) else fence  # every try needs them
        self._timeout = timeout
        self._deadline = repeating.clock.now() + timeout
        self._conflicts = 0
        self._has_turn = False

    def transaction(self) -> Transaction:
        """For the next one."""
        return Transaction(self._of.client, self._fence, self._left)

    def _left(self) -> float:
        """Seconds. Raises Aborted where there are none: a commit that left now would end in doubt."""
        left = self._deadline - self._of.clock.now()
        if left > 0:
            return left
        if not self._conflicts:
            raise Aborted(f"it took longer than its timeout, {self._timeout:g} s")
        raise Aborted(f"others changed what it had read, {self._conflicts} times in {self._timeout:g} s")

    async def pause(self) -> None:
        """Before another one. Raises Aborted where there is no time for that."""
        self._conflicts += 1
        if self._has_turn:
            pause = self._of.rng.uniform(0, min(PAUSE_MAX_S, PAUSE_S * self._conflicts))  # each client has but one
            await self._of.clock.sleep(min(pause, self._left()))
        else:
            patient_until = min(self._deadline, self._of.clock.now() + PATIENCE_S)
            self._has_turn = await self._of.queue.enter(patient_until)
        self._left()

    async def end(self) -> None:
        """It has committed, or will not."""
        if self._has_turn:
            self._has_turn = False
            self._of.queue.leave()


def _running(function: Callable[[Transaction], Awaitable[Result]], transaction: Transaction) -> Awaitable[Result]:
    running = function(transaction)
    if not inspect.isawaitable(running):
        raise TypeError("the function of a transaction has to be `async def` here; for others there is ostraka.Client")
    return running


class Repeating:
    """Runs functions in transactions until these commit."""

    def __init__(self, client: Client, clock: Clock, rng: random.Random) -> None:
        self.client = client
        self.clock = clock
        self.rng = rng
        self.queue = Queue(client._caller.pause)

    def begin(self, fence: Fence | Iterable[Fence] | None, timeout: float) -> Tries:
        """For a function that somebody else runs."""
        return Tries(self, fence, timeout)

    async def run(
        self,
        function: Callable[[Transaction], Awaitable[Result]],
        fence: Fence | Iterable[Fence] | None,
        timeout: float,
    ) -> Result:
        """What it returned when its transaction was committed. Raises Aborted, or what the function raised where all
        that it had read was so."""
        tries = self.begin(fence, timeout)
        try:
            while True:
                transaction = tries.transaction()
                try:
                    result = await _running(function, transaction)
                except Exception:
                    if not await transaction._was_overtaken():
                        raise
                else:
                    if await transaction.commit():
                        return result
                await tries.pause()
        finally:
            await tries.end()
