"""Decides when a copy's fallback file is read and written, and does that on other threads.

The threads log nothing, because a logging handler's lock is unreliable on such a thread under gevent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from ostraka._cache.file import FallbackFile, Outcome, Saving
from ostraka._cache.file_format import Unusable
from ostraka._cache.saved import SavedState, Track, state_to_save
from ostraka._client.lifecycle import LifeCycle, Watching
from ostraka._feed.cursor import Cursor
from ostraka._shared.background import ignore_outcome
from ostraka._shared.waiting import within
from ostraka.clock import Timer
from ostraka.transport import process
from ostraka.values import KeyValue

READ_WAIT_S: Final = 2.0
"""The time after which a cache continues without a file that it cannot read yet."""
CLOSE_WAIT_S: Final = 2.0
"""The time for which closing waits for the last write."""
PAUSE_MIN_S: Final = 0.1
"""The pause after a write of a small file. The changes during a pause are written together."""
PAUSE_MAX_S: Final = 10.0
"""The pause after a write of a large file, and after a failure."""
BYTES_PER_S: Final = 500_000
"""The pause grows with the file, so that frequent changes write it at about this rate."""
BUSY_PAUSE_S: Final = 0.05
"""The pause while another process writes the file."""

Result = TypeVar("Result")

_logger: Final = logging.getLogger("ostraka")


class Fallback:
    """Keeps the fallback file of one copy up to date. Call its methods on that copy's event loop.

    At most one write is in progress, and a pause follows it. Requests are numbered, and a write satisfies all requests
    that preceded it.
    """

    def __init__(
        self,
        file: FallbackFile,
        watching: Watching,
        life: LifeCycle,
        track: Track | None,
        snapshot: Callable[[], tuple[Cursor, Mapping[bytes, KeyValue]]],
    ) -> None:
        self.path = file.path
        self._file = file
        self._watching = watching
        self._clock = watching.clock
        self._life = life
        self._track = track
        self._snapshot = snapshot

        self._requested = 0
        """The number of the latest request to save or delete."""
        self._urgent = 0
        """The number of the latest request for which something waits, and which therefore skips the pause."""
        self._attempted = 0
        """The number of the latest request that has succeeded or failed."""
        self._is_due = False
        """Whether a write must begin after the current write and pause."""
        self._must_delete = False
        self._goal: Cursor | None = None
        """The position of the oldest unsaved change, or None if the next write must compare all entries."""
        self._has_had_keys = False

        self._reading: asyncio.Future[SavedState | None] | None = None
        self._is_writing = False
        self._pause: Timer | None = None
        self._is_closed = False
        self._logged_problems: set[str] = set()

    @property
    def is_behind(self) -> bool:
        """Whether a write has been requested, and has neither succeeded nor failed yet. Any thread may read this."""
        return self._attempted < self._requested

    async def read(self) -> SavedState | None:
        """Return the saved state. Return None if there is none, and log a warning if the file is unusable."""
        if self._reading is None or self._reading.done():  # A disk that hangs must not cost a thread for each attempt.
            self._reading = _in_thread(self._file.read)
        reading = self._reading

        if not await within(self._clock, self._clock.now() + READ_WAIT_S, asyncio.wait((reading,))):
            self._warn(f"could not be read within {READ_WAIT_S:g} s")
            return None
        if self._reading is reading:
            self._reading = None
        return self._result_of(reading, "read")

    def save_load(self, *, has_keys: bool) -> None:
        """Save the state that the copy has just loaded."""
        self._has_had_keys = has_keys
        self._goal = None
        self._request(must_delete=False)

    def save_change(self, position: Cursor) -> None:
        """Save the copy, which a change has brought to this position."""
        self._has_had_keys = True
        if not self._is_due:
            self._goal = position
        self._request(must_delete=False)

    def delete(self) -> None:
        """Delete the file, and discard the unsaved changes."""
        self._request(must_delete=True)

    async def flush(self, seconds: float) -> None:
        """Make the requested writes now, and wait for them for a limited time."""
        if not self.is_behind or self._is_closed:
            return
        number = self._requested
        self._urgent = number
        self._end_pause()
        await self._life.wait_until(lambda: self._attempted >= number, self._clock.now() + seconds)

    def close(self) -> None:
        """Make the last write. Closing the client, or ending its event loop, waits for that."""
        loop = self._watching.caller.loop
        if self.is_behind and loop is not None and loop is asyncio._get_running_loop():
            self._watching.background.start(self._flush_and_stop())
        else:
            self._stop()

    async def _flush_and_stop(self) -> None:
        try:
            await self.flush(CLOSE_WAIT_S)
        finally:
            self._stop()

    def _stop(self) -> None:
        self._is_closed = True
        if self._pause is not None:
            self._pause.cancel()

    def _request(self, *, must_delete: bool) -> None:
        self._must_delete = must_delete
        self._requested += 1
        self._is_due = True
        self._write_if_due()

    def _end_pause(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        self._write_if_due()

    def _write_if_due(self) -> None:
        if not self._is_due or self._is_writing or self._pause is not None or self._is_closed:
            return
        self._is_due = False
        self._is_writing = True

        saving = None if self._must_delete else self._saving()
        writing = _in_thread(self._file.delete if saving is None else partial(self._file.save, saving))
        writing.add_done_callback(partial(self._on_written, self._requested, saving))

    def _saving(self) -> Saving:
        position, entries = self._snapshot()
        is_urgent = self._attempted < self._urgent
        goal = position if is_urgent and self._goal is not None else self._goal
        return Saving(position, partial(state_to_save, position, entries, self._track), goal, self._has_had_keys)

    def _on_written(self, number: int, saving: Saving | None, writing: asyncio.Future[Outcome]) -> None:
        self._is_writing = False
        outcome = self._result_of(writing, verb="deleted" if saving is None else "written")
        pause_s = min(PAUSE_MIN_S + self._file.size_bytes / BYTES_PER_S, PAUSE_MAX_S)

        if outcome is Outcome.DONE:
            self._attempted = number
            self._logged_problems.clear()
        elif outcome is None:
            self._attempted = number
            self._repeat(goal=None)
            pause_s = PAUSE_MAX_S
        elif outcome is Outcome.RECENT:
            assert saving is not None
            self._repeat(saving.position)
        else:
            assert saving is not None
            self._repeat(saving.goal)
            pause_s = BUSY_PAUSE_S

        is_urgent = self._attempted < self._urgent
        if is_urgent and outcome is not Outcome.BUSY:
            self._write_if_due()
        elif not self._is_closed:
            self._pause = self._clock.call_at(self._clock.now() + pause_s, self._end_pause)
        self._life.notify()

    def _repeat(self, goal: Cursor | None) -> None:
        has_new_load = self._is_due and self._goal is None
        self._goal = None if has_new_load else goal
        self._is_due = True

    def _result_of(self, operation: asyncio.Future[Result], verb: str) -> Result | None:
        """Return the result of an operation on the file, or log its failure and return None."""
        try:
            return operation.result()
        except Unusable as problem:
            self._warn(str(problem))
        except OSError as error:
            self._warn(f"cannot be {verb}: {error}")
        return None

    def _warn(self, problem: str) -> None:
        if problem not in self._logged_problems:
            self._logged_problems.add(problem)
            _logger.warning("%s continues without its fallback file: %s %s", self._life.name, self.path, problem)


def _in_thread(work: Callable[[], Result]) -> asyncio.Future[Result]:
    """Call a function on a new thread, and return a future for its result. Never cancel that future."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Result] = loop.create_future()
    ignore_outcome(future)

    def run() -> None:
        finish: Callable[[], None]
        try:
            finish = partial(future.set_result, work())
        except Exception as error:
            finish = partial(future.set_exception, error)
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(finish)

    try:
        process.start_thread(run)
    except RuntimeError:  # The interpreter is exiting, or has too many threads.
        run()
    return future
