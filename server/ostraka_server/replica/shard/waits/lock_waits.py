"""Long polls that wait for a lock or for a change of a lock, on the leader of its shard.

Rule 1. Waiting changes no state. A call may be repeated on this or the next leader, and keeps its place in the queue.
Rule 2. A waiter that has had no call on this leader for `ABSENT_S` is evicted from the lock's queue, because it has
crashed, is partitioned or has stopped waiting. A new leader gives every waiter that long to return. A waiter that is
granted the lock while it is absent also has that long to return, or the lock is released. Once that release has been
proposed, the waiter is never notified that it holds the lock.
Rule 3. At its deadline, a call receives the current status of the lock, not an error.
Rule 4. A waiter is not evicted while an acquire with its owner id is proposed but not applied. That acquire would
return the token of a lock that the eviction then releases.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from itertools import islice, takewhile
from math import inf

from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.lock_pb2 import ReleaseRequest
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.rules.commands.table import ACQUIRE, LOCKS, WAIT, Request
from ostraka_server.rules.machine import LockChange, LockChangeKind, Locks

ABSENT_S = 3.0
"""The time without a long poll after which a waiter is evicted."""

EVICTED_MAX = 500
"""The maximum number of waiters that one log entry evicts."""

type Waiter = tuple[bytes, int]
"""Identifies a client that waits for a lock: the lock's name and the client's owner id."""

_UNWATCHED_CHANGES = (LockChangeKind.QUEUED, LockChangeKind.LEFT, LockChangeKind.CONFIRMED)
"""The events that change neither the holder of a lock nor its value."""


class _AbsentHolder(Enum):
    """The state of a waiter that was granted its lock while it had no long poll."""

    MAY_RETURN = auto()
    BEING_RELEASED = auto()
    """The release of its lock has been proposed, so it must never learn that it holds the lock."""


class LockWaits:
    """Holds the long-poll calls that wait for locks on a shard's leader, and detects waiters that stop polling."""

    def __init__(self, clock: Clock, status: Callable[[Call], Reply]) -> None:
        """`status` returns the reply with the current status of a call's lock."""
        self._clock = clock
        self._status = status
        self._polls = DeadlineQueue[None](clock, self._respond, self._on_drop)
        self._waiters: dict[Waiter, Call] = {}
        """The long poll of each waiter that waits to be granted a lock."""
        self._watches: defaultdict[bytes, dict[Call, None]] = defaultdict(dict)
        """The long polls that wait for a change of a lock, by the lock's name."""
        self._absent: dict[Waiter, float] = {}
        """Maps each lock waiter that has no long poll on this node to the time when it became absent, oldest first."""
        self._absent_holders: dict[Waiter, _AbsentHolder] = {}
        """The absent waiters that were granted their locks."""

    @property
    def is_empty(self) -> bool:
        """Whether there is neither a long poll nor an absent waiter."""
        return not (self._absent or self._polls)

    def start(self, locks: Locks, now: float) -> None:
        """Start the eviction timeout of every lock waiter, because this replica has just become the leader."""
        self._absent = dict.fromkeys(locks.queues(), now)
        self._absent_holders = {}

    def take(self, call: Call, locks: Locks) -> bool:
        """Hold a long poll until its lock is granted or changes. Return False if that has happened already."""
        if call.is_done:
            return True
        if call.spec is LOCKS:
            return self._take_watch(call, locks)
        return self._take_waiter(call, locks)

    def _take_watch(self, call: Call, locks: Locks) -> bool:
        name = call.parsed.locks.name
        lock = locks.get(name)
        if lock is not None and lock.revision > call.parsed.locks.after_revision:
            return False
        self._watches[name][call] = None
        self._polls.add(call, None)
        return True

    def _take_waiter(self, call: Call, locks: Locks) -> bool:
        name = call.parsed.wait.name
        lock = locks.get(name)
        owner = call.parsed.wait.owner
        waiter = (name, owner)
        is_queued = lock is not None and owner in lock.queue
        holder_state = self._absent_holders.get(waiter)
        # A waiter whose lock is being released is held although it has left the queue, so that it sees no grant.
        if not is_queued and holder_state is not _AbsentHolder.BEING_RELEASED:
            if holder_state is _AbsentHolder.MAY_RETURN:  # The waiter has returned in time, and keeps the lock.
                del self._absent_holders[waiter]
                del self._absent[waiter]
            return False

        earlier = self._waiters.pop(waiter, None)
        if earlier is not None:  # The client has repeated its call.
            self._respond(earlier)
        self._waiters[waiter] = call
        if waiter not in self._absent_holders:  # A holder stays absent, so that a lost release is proposed again.
            self._absent.pop(waiter, None)
        self._polls.add(call, None)
        return True

    def on_changes(self, changes: Iterable[LockChange], now: float) -> None:
        """Reply to the long polls that waited for the lock changes of one log entry."""
        for name, change, contender in changes:
            waiter = (name, contender.owner)
            if change is LockChangeKind.QUEUED:
                self._absent[waiter] = now  # The client may crash before its first long poll.
            elif change is not LockChangeKind.PROCLAIMED:  # After any such event, the contender is not in the queue.
                was_absent = self._absent.pop(waiter, None) is not None
                self._absent_holders.pop(waiter, None)
                call = self._waiters.pop(waiter, None)
                if call is not None:
                    self._respond(call)
                elif change is LockChangeKind.GRANTED and was_absent:
                    # The client may only be between two polls, so it gets the full time to return.
                    self._absent[waiter] = now
                    self._absent_holders[waiter] = _AbsentHolder.MAY_RETURN

            if change not in _UNWATCHED_CHANGES:
                for watch in list(self._watches.get(name, ())):
                    self._respond(watch)

    @property
    def next_eviction_at(self) -> float:
        """The time at which the next lock waiter that has stopped polling must be removed from its queue."""
        return next(iter(self._absent.values()), inf) + ABSENT_S

    def take_absent(self, now: float, unapplied: Callable[[], Iterable[Request]]) -> Sequence[ReleaseRequest]:
        """Return release commands for up to `EVICTED_MAX` lock waiters that have stopped polling.

        A waiter whose release has not been applied after `ABSENT_S` is returned again. `unapplied` returns the requests
        that will precede the releases in the log, and is called only if an eviction is due.
        """
        oldest = islice(self._absent, EVICTED_MAX)
        due = list(takewhile(lambda waiter: self._absent[waiter] + ABSENT_S <= now, oldest))
        if not due:
            return []
        for waiter in due:
            # Inserting the waiter again keeps the dictionary in the order of time.
            del self._absent[waiter]
            self._absent[waiter] = now

        # A waiter whose new request for the lock is already in the log has returned, and is not evicted.
        returning = {(request.name, request.owner) for spec, request in unapplied() if spec is ACQUIRE}
        evicted = [waiter for waiter in due if waiter not in returning]
        for waiter in evicted:
            if waiter in self._absent_holders:
                self._absent_holders[waiter] = _AbsentHolder.BEING_RELEASED

        # A waiter may get the lock and learn of it before its eviction is applied. `only_waiting` then spares it.
        return [
            ReleaseRequest(name=name, owner=owner, only_waiting=(name, owner) not in self._absent_holders)
            for name, owner in evicted
        ]

    def take_foreign(self, is_own: Callable[[bytes], bool]) -> list[Call]:
        """Stop tracking locks for which `is_own` is false, as after a split, and return their long polls."""
        calls = self._polls.take(lambda call: not is_own(_lock_name(call)))
        for call in calls:
            self._on_drop(call, None)
        self._absent = {(name, owner): since for (name, owner), since in self._absent.items() if is_own(name)}
        self._absent_holders = {
            (name, owner): state for (name, owner), state in self._absent_holders.items() if is_own(name)
        }
        return calls

    def take_all(self) -> list[Call]:
        """Stop tracking all locks, as when leadership ends, and return the long polls that waited for them."""
        return self.take_foreign(lambda name: False)

    def _respond(self, call: Call) -> None:
        if call.spec is WAIT and (call.parsed.wait.name, call.parsed.wait.owner) in self._absent_holders:
            # The status would name the waiter as the holder of a lock that is being released.
            call.respond(errors.deadline(surely_not_done=True))
        else:
            call.respond(self._status(call))

    def _on_drop(self, call: Call, _: None) -> None:
        name = _lock_name(call)
        if call.spec is LOCKS:
            del self._watches[name][call]
            if not self._watches[name]:
                del self._watches[name]
            return

        waiter = (name, call.parsed.wait.owner)
        if self._waiters.get(waiter) is call:
            del self._waiters[waiter]
            self._absent.setdefault(waiter, self._clock.now())


def _lock_name(call: Call) -> bytes:
    return call.parsed.locks.name if call.spec is LOCKS else call.parsed.wait.name
