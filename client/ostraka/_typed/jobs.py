"""The part of a typed queue that does no I/O: it decides what a worker does about jobs that it cannot decode."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ostraka._client.core import Core
from ostraka._codec import Duration, seconds_of
from ostraka.errors import InvalidValue, OutcomeUnknown, QueueEmpty, Retryable, WaitCancelled

INVALID_JOB_DELAY_S: Final = 60
"""The wait of a job that does not match the type. A worker with a newer type may be able to read it later."""

_logger: Final = logging.getLogger("ostraka")


class Take:
    """The state of one call of `TypedQueue.take`, which takes jobs until one is valid."""

    def __init__(self, core: Core, queue: str, timeout: Duration | None) -> None:
        self._core = core
        self._queue = queue
        self._timeout = None if timeout is None else seconds_of(timeout)
        self._began = core.clock.now()
        self.is_cancelled = False
        """True after `TypedQueue.cancel`. The plain queue does not know of this call between two of its jobs."""

    @contextmanager
    def releasing(self, error: InvalidValue) -> Iterator[None]:
        """Report an invalid job, which the block releases. If the cluster is unavailable, the claim expires instead."""
        _logger.error("a job was skipped: %s; `ostraka queue jobs` lists it", error.why)
        try:
            yield
        except (Retryable, OutcomeUnknown) as failure:
            _logger.warning("an invalid job of queue %r could not be released: %s", self._queue, failure)

    def left(self) -> float | None:
        """Return the timeout for taking the next job. Raises WaitCancelled or QueueEmpty if the call must end."""
        if self.is_cancelled:
            raise WaitCancelled(f"cancel() was called on queue {self._queue!r}", lock_name=self._queue)
        if self._timeout is None:
            return None

        # As in the plain queue, the client's timeout limits a call that does not wait.
        spent = self._core.clock.now() - self._began
        if spent >= (self._timeout or self._core.timeout):
            raise QueueEmpty(f"queue {self._queue!r} delivered only invalid jobs in {spent:.1f} s")
        return max(self._timeout - spent, 0)
