"""The deadline queue, which holds calls while they wait and times them out.

Rule 1. A call is in at most one queue. Adding it to another queue moves it, so only the owner that currently holds the
call chooses its timeout reply. A proposed write is therefore never reported as "definitely not applied".
Rule 2. A call leaves its queue as soon as it has a reply from any source. A queue holds no finished calls.
Rule 3. A call never times out early, and at most `RESOLUTION_S` late, or more in a queue with thousands of calls.
"""

from collections.abc import Callable, Iterator
from math import inf
from operator import itemgetter

from ostraka._util.clock import Clock, Timer
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.phases import Phase

RESOLUTION_S = 0.025
"""The minimum time between two scans of a queue for calls that have timed out."""

RESOLUTION_PER_CALL_S = 0.000_01
"""A long queue is scanned less often, so that scanning takes about 1 % of the CPU time however many calls wait."""


class DeadlineQueue[V]:
    """Holds waiting calls in arrival order, each with an arbitrary value, and times them out at their deadlines.

    The component that owns the queue removes a call when it can continue. Nearly all calls finish long before their
    deadline, so the queue keeps no sorted structure: it sets one timer for the earliest timeout, and scans its calls
    when that timer fires. Adding a call costs one dictionary entry and one comparison.
    """

    def __init__(
        self,
        clock: Clock,
        on_timeout: Callable[[Call], object] | None = None,
        on_drop: Callable[[Call, V], object] | None = None,
        *,
        phase: Phase = Phase.QUEUE,
        extend: Callable[[Call], float] | None = None,
    ) -> None:
        """Create an empty queue.

        `on_timeout` receives a call that has timed out and has left the queue. It must reply or pass the call on. The
        default is `Call.expire`, which replies that the call was definitely not applied.

        `on_drop` is called if a call leaves without its owner removing it: the call timed out, was cancelled, got its
        reply elsewhere or moved to another queue. Owners that index their calls use it to update the index.

        `phase` is what the calls wait for. It lasts until a call is added to another queue or gets its reply.

        `extend` is called when a call is about to time out. If it returns a future time, the call stays until then.
        """
        self._clock = clock
        self._on_timeout = on_timeout or (lambda call: call.expire(clock.now()))
        self._on_drop = on_drop
        self._extend = extend
        self.phase = phase
        self.calls: dict[Call, tuple[float, V]] = {}
        """`(times_out_at, value)` for each call. A named tuple would slow down calls. Only this class may change it."""
        self._timer: Timer | None = None
        self._earliest = inf
        """The timeout for which the timer is set, or infinity. Its call may have left the queue since."""
        self._next_scan_from = -inf
        """The earliest time at which the next scan may run."""

    def __len__(self) -> int:
        return len(self.calls)

    def __contains__(self, call: Call) -> bool:
        return call.queue is self

    def __iter__(self) -> Iterator[Call]:
        return iter(self.calls)

    def items(self) -> list[tuple[Call, V]]:
        """Return the calls with their values, oldest first. The queue may be changed while the list is in use."""
        return [(call, value) for call, (_, value) in self.calls.items()]

    def newest(self) -> V | None:
        """Return the value of the call that was added last, or None if the queue is empty."""
        if not self.calls:
            return None
        _, value = next(reversed(self.calls.values()))
        return value

    def add(self, call: Call, value: V, until: float | None = None) -> None:
        """Hold a call until it is removed or the time `until` has passed, which defaults to the call's deadline.

        A call that already has its reply is ignored. A call that waits in another queue is dropped from that queue.
        """
        if call.is_done:
            return
        if call.queue is not None:
            call.queue.drop(call)
        if until is None:
            until = call.deadline
        if call.phase is not self.phase:
            call.trail = call.phase, self._clock.now(), call.trail
            call.phase = self.phase
        call.queue = self
        self.calls[call] = until, value
        if until < self._earliest:
            self._set_timer(until)

    def remove(self, call: Call) -> V:
        """Remove a call that is in this queue, and return its value."""
        call.queue = None
        return self.calls.pop(call)[1]

    def take(self, matches: Callable[[Call], bool] | None = None) -> list[Call]:
        """Remove and return the calls that match, by default all of them, oldest first."""
        calls = list(filter(matches, self.calls))
        for call in calls:
            self.remove(call)
        return calls

    def drop(self, call: Call) -> None:
        """Remove a call from this queue and run the `on_drop` callback, for example because the call has its reply."""
        value = self.remove(call)
        if self._on_drop is not None:
            self._on_drop(call, value)

    def _set_timer(self, earliest: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._earliest = earliest
        self._timer = self._clock.call_at(max(earliest, self._next_scan_from), self._scan)

    def _scan(self) -> None:
        now = self._clock.now()
        interval_s = max(RESOLUTION_S, len(self.calls) * RESOLUTION_PER_CALL_S)
        self._timer = None
        self._earliest = inf
        self._next_scan_from = now + interval_s

        # The first item of an entry is the time at which its call times out.
        overdue = [(call, entry) for call, entry in self.calls.items() if entry[0] <= now]
        for call, entry in overdue:
            if self.calls.get(call) is not entry:  # An earlier timeout has moved this call.
                continue
            if self._extend is not None and (until := self._extend(call)) > now:
                self.calls[call] = until, entry[1]
            else:
                self.drop(call)
                self._on_timeout(call)

        earliest = min(map(itemgetter(0), self.calls.values()), default=inf)
        if earliest < self._earliest:
            self._set_timer(earliest)
