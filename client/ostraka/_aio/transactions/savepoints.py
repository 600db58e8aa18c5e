"""Undoes the effects of an inner transaction function that has raised an exception.

Each call of an inner function has a *savepoint*, which the tasks that it starts inherit. An effect is recorded in the
savepoints of all calls around it, with a function that undoes it. Reads are no effects, so the commit checks them all.

Inner functions can run concurrently. A savepoint is *entangled* if other code has read or written a key that its call
has written, because that code may then depend on the write. If such a call fails, the whole transaction does.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Final

from ostraka._aio.transactions.write_buffer import WriteBuffer, overlap

_REMEDY: Final = "call the inner transaction functions one after another, or let the exception leave the outer one"

_entered: Final = ContextVar[tuple["_Savepoint", ...]]("ostraka_savepoints", default=())
"""The savepoints around the calling thread or task, of any transactions."""


class _Savepoint:
    """One call of an inner transaction function."""

    def __init__(self, owner: Savepoints) -> None:
        self.owner = owner
        self.undo: list[Callable[[], object]] = []
        """The functions that undo the call's effects, oldest first. Calling one of them twice is harmless."""
        self.keys: set[bytes] = set()
        self.ranges: list[tuple[bytes, bytes]] = []
        self.is_entangled = False
        self.has_failed = False

    def has_written(self, start: bytes, end: bytes) -> bool:
        """Return whether the call has written a key, or with an `end`, any key of a range."""
        has_key = any(overlap((key, b""), (start, end)) for key in self.keys) if end else start in self.keys
        return has_key or any(overlap(span, (start, end)) for span in self.ranges)


class Savepoints:
    """The savepoints of one transaction."""

    def __init__(self, writes: WriteBuffer, is_caller_inside: Callable[[], bool]) -> None:
        """`is_caller_inside` returns whether the calling thread or task has the context of the transaction."""
        self._writes = writes
        self._is_caller_inside = is_caller_inside
        self._open: list[_Savepoint] = []
        self._has_undo_failed = False

    @contextmanager
    def around_call(self) -> Iterator[None]:
        """Undo the effects of a `with` block if it raises an exception."""
        savepoint = _Savepoint(self)
        before = _entered.get()
        _entered.set((*before, savepoint))
        self._open.append(savepoint)
        try:
            yield
        except BaseException:
            savepoint.has_failed = True
            self._has_undo_failed |= savepoint.is_entangled
            for undo in reversed(savepoint.undo):
                undo()
            raise
        finally:
            self._open.remove(savepoint)
            savepoint.undo = []
            _entered.set(before)

    def before_read(self, start: bytes, end: bytes = b"") -> None:
        """Record that the caller uses the buffered writes to a key or a range."""
        if self._open:
            own = _entered.get()
            for savepoint in self._open:
                savepoint.is_entangled |= savepoint not in own and savepoint.has_written(start, end)

    def before_write(self, start: bytes, end: bytes = b"") -> None:
        """Record that the caller is about to buffer a write to a key or a range."""
        self.before_read(start, end)
        for savepoint in self._record(self._writes.undo_of(start, end)):
            if end:
                savepoint.ranges.append((start, end))
            else:
                savepoint.keys.add(start)

    def on_failure(self, undo: Callable[[], object]) -> None:
        """Call `undo` if an inner function around the caller fails."""
        self._record(undo)

    def on_failure_remove[Item](self, items: list[Item], added: Iterable[Item]) -> None:
        """Remove items from a list if an inner function around the caller fails."""
        for item in added:
            self._record(partial(_remove_last, items, item))

    def _record(self, undo: Callable[[], object]) -> list[_Savepoint]:
        """Add `undo` to the open savepoints around the caller, and return those."""
        own = [savepoint for savepoint in _entered.get() if savepoint in self._open]
        pending = [undo]

        def undo_once() -> None:
            if pending:
                pending.pop()()

        for savepoint in own:
            savepoint.undo.append(undo_once)
        if not own and not self._is_caller_inside():  # This is a plain thread, which may work for any of the calls.
            for savepoint in self._open:
                savepoint.is_entangled = True
        return own

    def check_caller(self) -> None:
        """Raise RuntimeError if the caller is a task that a failed inner function has left behind."""
        if any(savepoint.owner is self and savepoint.has_failed for savepoint in _entered.get()):
            raise RuntimeError(
                "the inner transaction function that started this task has failed, so this write would be the only "
                "part of it to commit: wait for its tasks inside that function, for example with asyncio.TaskGroup"
            )

    def check_can_commit(self) -> None:
        """Raise RuntimeError if the commit could apply a part of an inner function."""
        if self._has_undo_failed:
            raise RuntimeError(
                "an inner transaction function has failed after concurrent code had used its writes, so they cannot be "
                f"discarded alone, and nothing was written: {_REMEDY}"
            )
        own = _entered.get()
        if any(savepoint.undo and savepoint not in own for savepoint in self._open):
            raise RuntimeError(
                f"an inner transaction function was still running at the commit, so nothing was written: {_REMEDY}"
            )


def _remove_last[Item](items: list[Item], item: Item) -> None:
    del items[next(index for index in reversed(range(len(items))) if items[index] is item)]
