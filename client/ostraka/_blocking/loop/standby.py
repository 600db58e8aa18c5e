"""Serves the calls of finalizers that run on the main loop thread, from a second thread."""

from collections.abc import Coroutine
from typing import Any, Final

from ostraka._blocking import garbage
from ostraka._blocking.call import BlockingCall
from ostraka._blocking.loop.link import ON_LOOP, LoopLink, closed_error
from ostraka._blocking.loop.thread import LoopThread, threads
from ostraka.errors import OutcomeUnknown

STANDBY_THREAD_NAME: Final = "ostraka-standby"
STALL_SHARE: Final = 0.5
"""The fraction of the client's timeout for which finalizers may block one iteration of the event loop."""


class StandbyLink(LoopLink):
    """The link of a standby client, which serves the finalizers that run on the main loop thread.

    The garbage collector cannot be kept off that thread. Its finalizers wait for their calls as long as possible,
    because giving up raises an exception in the finalizer, which then skips its remaining calls.
    """

    _thread_name = STANDBY_THREAD_NAME

    def run[Result](self, coroutine: Coroutine[Any, Any, Result], *, is_short: bool = False) -> Result:
        blocked = threads.main_here()
        if blocked is None:
            return super().run(coroutine, is_short=is_short)
        call, has_ended = self._run_briefly(coroutine, blocked)
        if has_ended:
            return call.result()
        self._withdraw(call, is_submitted=True)
        raise OutcomeUnknown(f"{ON_LOOP} any longer; the call was cancelled")

    def complete[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        blocked = threads.main_here()
        if blocked is None:
            return super().complete(coroutine)
        call, has_ended = self._run_briefly(coroutine, blocked)
        if has_ended:
            return call.result()
        raise self._detach(call)

    def _run_briefly[Result](
        self, coroutine: Coroutine[Any, Any, Result], blocked: LoopThread
    ) -> tuple[BlockingCall[Result], bool]:
        """Submit a call, and wait for as long as the blocked loop can afford. Return it, and whether it has ended."""
        call = BlockingCall(coroutine, self._finish)
        try:
            self._thread_for(call).submit(call)
            if self._closed and call.take_back():
                raise closed_error(call)
        except BaseException:
            call.discard()
            raise

        spare_s = blocked.stall_budget.time_to_spare(STALL_SHARE * self._client._core.timeout)
        has_ended = call.wait_at_most(spare_s)
        if has_ended:
            blocked.stall_budget.record_progress()
        garbage.collect_later()
        return call, has_ended
