"""Decides with which events a subscription's function is called next, and keeps its failed calls. It does no I/O.

No failed call is dropped:

    the subscription     the function takes    a failed call                             later events
    needs every change   either                is *repeated* for `REPEAT_S`              wait
    follows the state    whole transactions    is repeated until it succeeds             join that call
    follows the state    single events         is *retried* until it succeeds            continue, and replace it

Rule 1. A key has at most one retry, so the memory is bounded by the number of keys, including deleted ones.
Rule 2. A retry runs only between transactions, as a transaction of its own. Retries and new transactions take turns,
so a slow function starves neither.
Rule 3. A repeated call holds the position back until it succeeds, and a retry for at most `POSITION_DELAY_S`. One bad
value would otherwise let the position fall out of the history, and fail the program's health check forever.
Rule 4. A later change of its key ends a retry even if `only` hides that change. A function could otherwise
remove a key that has long existed again, and deleting a bad value would not end its retries.

Only the consumer changes the state. Any thread may call `obstacle`.
"""

import heapq
import traceback
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Final

from ostraka._aio.watches.delivery import Delivery
from ostraka._protocol.position import Position
from ostraka._protocol.values import Event
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff

REPEAT_S: Final = 30.0
"""The time after a call's first failure at which a subscription that needs every change ends."""
REPEAT_BACKOFF: Final = Backoff(0.1, 5.0)
"""The pauses of such a subscription."""
RETRY_BACKOFF: Final = Backoff(0.1, 60.0)
"""The pauses of a subscription that follows the state."""
POSITION_DELAY_S: Final = 60.0


class Outcome(Enum):
    """The next step for a call that has failed."""

    REPEATED = "repeated"
    """It is made again for a limited time."""
    RETRIED = "retried"
    """It is made again without a limit."""
    FAILED_AGAIN = "failed again"
    """It continues as after its first failure."""
    ABANDONED = "abandoned"
    """The subscription must end."""


@dataclass(eq=False, slots=True)
class FailedCall:
    """A call that must be made again."""

    events: list[Event]
    """Its events. There are none once a retry has succeeded or was replaced."""
    position: Position | None
    """The position before those events, or None during a state."""
    began_at: float
    deadline: float = inf
    """The time from which a failure ends the subscription."""
    failures: int = 0
    error: str = ""
    """The class and the message of the latest exception, whose traceback would keep the function's data alive."""
    due_at: float = inf

    def __lt__(self, other: FailedCall) -> bool:
        return self.due_at < other.due_at


class Calls:
    """The calls of one subscription's function. Each result of `take` is followed by `succeed` or `fail`."""

    def __init__(self, clock: Clock, *, takes_transactions: bool, begins_with_state: bool) -> None:
        self.takes_transactions = takes_transactions
        self._clock = clock
        self._awaits_state = takes_transactions and begins_with_state
        self._partial_state: dict[bytes, Event] = {}
        """The events of a state whose last page has not arrived, for a function that takes transactions."""
        self._position_before_transaction: Position | None = None
        self._is_in_transaction = False
        self._is_turn_of_retry = False

        self._running: FailedCall | None = None
        """The failed call that is being made again."""
        self._repeated: FailedCall | None = None
        self._later: dict[bytes, Event] = {}
        """The latest event of each key that joins the repeated call when it is due."""
        self._retries: dict[bytes, FailedCall] = {}
        self._schedule: list[FailedCall] = []
        """A heap of the retries. One that has ended stays in it until it is due."""
        self._holding: OrderedDict[bytes, FailedCall] = OrderedDict()
        """The retries that may still hold the position back, oldest first."""

    # -- the status

    @property
    def accepts_events(self) -> bool:
        """Whether `take` would consume further events."""
        return self._repeated is None or self._repeated.deadline == inf

    @property
    def due_at(self) -> float:
        """The time at which `take` returns a failed call, unless an event arrives before."""
        if self._repeated is not None:
            return self._repeated.due_at
        return self._schedule[0].due_at if self._schedule and not self._is_in_transaction else inf

    def obstacle(self, now: float) -> FailedCall | None:
        """Return the oldest failed call that holds the subscription back."""
        while self._holding:
            with suppress(RuntimeError):  # The consumer's thread has changed the retries.
                return next(
                    (each for each in self._holding.values() if now < each.began_at + POSITION_DELAY_S), self._repeated
                )
        return self._repeated

    def is_repeating(self, call: FailedCall) -> bool:
        """Return whether the function is running for a failed call, and has handled all other events."""
        return call is self._running is self._repeated

    # -- the next call

    def take(self, delivery: Delivery | None, is_superseded: Callable[[Event], bool]) -> list[Event] | None:
        """Return the events of the next call, or None if the consumer has to wait. Do not change the list.

        `is_superseded` returns whether an event was followed by a change of its key that `delivery` omits.
        """
        self._running = None
        repeated = self._repeated
        if repeated is not None:
            if delivery is not None and self.accepts_events:
                self._collect_later_transactions(delivery)
            return self._if_due(repeated)
        if self.takes_transactions:
            return None if delivery is None else self._take_transaction(delivery)

        if self._schedule and self._is_turn_of_retry and (events := self._take_retry(is_superseded)):
            self._is_turn_of_retry = False
            return events

        event = None if delivery is None else delivery.take()
        if event is not None:
            self._is_in_transaction = event.more
        self._is_turn_of_retry = not self._is_in_transaction
        return None if event is None else [event]

    def _if_due(self, call: FailedCall) -> list[Event] | None:
        if self._clock.now() < call.due_at:
            return None
        if self._later:  # This takes time for each key of the call, so it must not happen for each write.
            call.events = _combined((*call.events, *self._later.values()))
            self._later = {}
        self._running = call
        return call.events

    def _take_retry(self, is_superseded: Callable[[Event], bool]) -> list[Event] | None:
        while self._schedule:
            retry = self._schedule[0]
            if retry.events and is_superseded(retry.events[0]):
                self._end_retry(retry.events[0].key)
            if retry.events:
                return self._if_due(retry)
            heapq.heappop(self._schedule)
        return None

    def _take_transaction(self, delivery: Delivery) -> list[Event] | None:
        """Remove and return the next transaction or state, if all of it has arrived."""
        self._position_before_transaction = delivery.position
        while (events := delivery.take_revision()) and events[-1].more:
            self._partial_state.update((event.key, event) for event in events)

        # An empty state has no last event, but the function must learn that its copy should be empty too.
        is_empty_state = self._awaits_state and delivery.position is not None
        if not events and not is_empty_state:
            return None
        self._awaits_state = False

        if self._partial_state:  # A fault can interrupt a state, whose keys are then read again.
            events = _combined((*self._partial_state.values(), *events))
            self._partial_state = {}
        return events

    def _collect_later_transactions(self, delivery: Delivery) -> None:
        """Let a repeated call end at the latest state, so that correcting a bad value ends the repetitions."""
        while (events := self._take_transaction(delivery)) is not None:
            for event in events:
                replaced = self._later.get(event.key)
                is_in_state = replaced is not None and replaced.initial  # `_combined` must still see that state.
                self._later[event.key] = event._replace(initial=True) if is_in_state else event

    # -- the outcome of a call

    def succeed(self, events: list[Event]) -> None:
        """Record that the function has returned."""
        self._repeated = None
        if self._retries:
            self._end_retry(events[0].key)

    def fail(
        self, events: list[Event], error: BaseException, delivery: Delivery | None, *, needs_every_change: bool
    ) -> Outcome:
        """Record that the function has raised an exception. `delivery` is the one that `take` has received."""
        now = self._clock.now()
        call, self._running = self._running, None
        if call is not None:
            outcome = Outcome.FAILED_AGAIN if now < call.deadline else Outcome.ABANDONED
        else:
            assert delivery is not None
            call = self._keep(events, delivery, now, needs_every_change=needs_every_change)
            outcome = Outcome.REPEATED if needs_every_change else Outcome.RETRIED

        call.failures += 1
        call.error = f"{''.join(traceback.format_exception_only(error)).strip():.200}"
        backoff = RETRY_BACKOFF if call.deadline == inf else REPEAT_BACKOFF
        call.due_at = min(now + backoff.pause_s(call.failures), call.deadline)

        if call is not self._repeated:  # A retry that was running is still at the top of the heap.
            schedule = heapq.heappush if call.failures == 1 else heapq.heapreplace
            schedule(self._schedule, call)
        self._end_expired_delays(now)
        return outcome

    def renew_deadline(self) -> None:
        """Give a repeated call its full time again, because it continues in a process that was forked much later."""
        if self._repeated is not None:
            self._repeated.deadline = max(self._repeated.deadline, self._clock.now() + REPEAT_S)

    def _keep(self, events: list[Event], delivery: Delivery, now: float, *, needs_every_change: bool) -> FailedCall:
        """Keep a call that has failed for the first time."""
        deadline = now + REPEAT_S if needs_every_change else inf
        if self.takes_transactions:
            self._repeated = FailedCall(events, self._position_before_transaction, now, deadline)
            return self._repeated

        (event,) = events
        position = delivery.position_before(event)
        self._end_retry(event.key)
        if needs_every_change:
            self._repeated = FailedCall(events, position, now, deadline)
            return self._repeated

        # A function that collects a transaction or a state must not take the retry for a part of one.
        retry = FailedCall([event._replace(initial=False, more=False)], position, now)
        self._retries[event.key] = retry
        self._holding[event.key] = retry
        return retry

    def _end_retry(self, key: bytes) -> None:
        retry = self._retries.pop(key, None)
        if retry is not None:
            retry.events = []
            self._holding.pop(key, None)

    def _end_expired_delays(self, now: float) -> None:
        while self._holding and next(iter(self._holding.values())).began_at + POSITION_DELAY_S <= now:
            self._holding.popitem(last=False)


def _combined(events: Iterable[Event]) -> list[Event]:
    """Return the latest event of each key, as one transaction. It is a state if one of the events belongs to one."""
    latest = {}
    is_state = False
    for event in events:
        latest[event.key] = event
        is_state |= event.initial

    last_key = max(latest)
    return [
        event._replace(initial=is_state and event.kind == "put", more=key != last_key)
        for key, event in sorted(latest.items())
    ]
