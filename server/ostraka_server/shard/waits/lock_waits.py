"""Calls that wait for a lock, or for news of one, on the node that leads its shard.

Rule 1. Waiting changes nothing: a call may be repeated, here or with the next leader, and keeps its place in the queue.
Rule 2. Whoever waits for a lock is taken out of the queue once no call of theirs was here for `ABSENT_S`: they were
killed, cut off, or gave up. After a change of leader everybody has as long to come back. Whose turn came meanwhile has
as long to ask for it, else the lock is released: nobody is told of a lock that is about to be taken back.
Rule 3. At its deadline a call is told how things stand: that is no failure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.lock_pb2 import ReleaseRequest
from ostraka_server.calls.call import Call
from ostraka_server.machine import Change, LockChange, Locks

ABSENT_S = 3.0

Waiter = tuple[bytes, int]
"""Lock and owner."""


class LockWaits:
    """One group's, while its replica here leads."""

    def __init__(self, reply: Callable[[Call], Reply]) -> None:
        """`reply` says how things stand now."""
        self._reply = reply
        self._calls: dict[Waiter, Call] = {}
        self._watches: defaultdict[bytes, list[Call]] = defaultdict(list)
        self._absent: dict[Waiter, float] = {}  # since when, the longest first
        self._granted: dict[Waiter, bool] = {}
        """Those of the absent who have the lock and do not know it; whether its release was proposed."""

    def __len__(self) -> int:
        return len(self._calls) + sum(map(len, self._watches.values()))

    def begin(self, locks: Locks, now: float) -> None:
        """The replica has come to lead."""
        self._absent, self._granted = dict.fromkeys(locks.queues(), now), {}

    def take(self, call: Call, locks: Locks) -> bool:
        """Answer a call once what it waits for has happened. False where it has already."""
        request, lock = call.request, locks.get(call.request.name)
        if call.kind == "locks":
            if lock is not None and lock.revision > request.after_revision:
                return False
            self._watches[request.name].append(call)
            return True
        waiter = (request.name, request.owner)
        if not self._granted.get(waiter) and (lock is None or request.owner not in lock.queue):
            if self._granted.pop(waiter, None) is not None:
                del self._absent[waiter]
            return False
        before = self._calls.pop(waiter, None)
        if before is not None:  # it was repeated: nobody reads the answer to the first any more
            before.answer(self._reply(before))
        self._calls[waiter] = call
        if waiter not in self._granted:
            self._absent.pop(waiter, None)
        return True

    def notice(self, changes: Iterable[LockChange], now: float) -> None:
        """What an entry has changed."""
        for name, change, claim in changes:
            waiter = (name, claim.owner)
            if change is Change.WAITS:
                self._absent[waiter] = now
            elif change is not Change.PROCLAIMED:
                was_absent, call = self._absent.pop(waiter, None) is not None, self._calls.pop(waiter, None)
                self._granted.pop(waiter, None)
                if call is not None and not call.is_done:
                    call.respond(self._reply(call))
                elif change is Change.GRANTED and (was_absent or call is not None):
                    self._absent[waiter], self._granted[waiter] = now, False
            if change not in (Change.WAITS, Change.LEFT, Change.TOLD):
                for watch in self._watches.pop(name, ()):
                    if not watch.is_done:
                        watch.answer(self._reply(watch))

    def expire(self, now: float) -> None:
        """Answer the calls whose deadline has come, and miss those that were withdrawn."""
        for waiter, call in list(self._calls.items()):
            if not call.is_done and call.deadline <= now:
                call.expire(now) if waiter in self._granted else call.respond(self._reply(call))
            if call.is_done:
                del self._calls[waiter]
                self._absent.setdefault(waiter, now)
        for name, watches in list(self._watches.items()):
            for call in watches:
                if not call.is_done and call.deadline <= now:
                    call.respond(self._reply(call))
            watches[:] = [call for call in watches if not call.is_done]
            if not watches:
                del self._watches[name]

    @property
    def absent_at(self) -> float | None:
        """When the next waiter is to be taken out of its queue."""
        return next(iter(self._absent.values())) + ABSENT_S if self._absent else None

    def take_absent(self, now: float) -> Sequence[ReleaseRequest]:
        """Who is to be taken out of the queues now, and who is to lose the lock. Asked for again after as long, should
        that not be done."""
        gone = []
        for waiter, since in self._absent.items():
            if since + ABSENT_S > now:
                break
            gone.append(waiter)
        for waiter in gone:
            del self._absent[waiter]
            self._absent[waiter] = now
        self._granted.update((waiter, True) for waiter in gone if waiter in self._granted)
        return [
            ReleaseRequest(name=name, owner=owner, only_waiting=(name, owner) not in self._granted)
            for name, owner in gone
        ]

    def let_go(self, keeps: Callable[[bytes], bool]) -> list[Call]:
        """The calls about locks that are not kept here, for the shard that has those now."""
        names = dict.fromkeys([*(name for name, _ in (*self._calls, *self._absent)), *self._watches])
        gone = dict.fromkeys(name for name in names if not keeps(name))
        calls = [call for name in gone for call in self._watches.pop(name, ())]
        calls += [self._calls.pop(waiter) for waiter in list(self._calls) if waiter[0] in gone]
        for waiters in (self._absent, self._granted):
            for waiter in [waiter for waiter in waiters if waiter[0] in gone]:
                del waiters[waiter]
        return [call for call in calls if not call.is_done]

    def give_up(self) -> list[Call]:
        """All calls, for the next leader: this replica does not lead any more."""
        calls = [*self._calls.values(), *(call for watches in self._watches.values() for call in watches)]
        self._calls.clear()
        self._watches.clear()
        self._absent.clear()
        self._granted.clear()
        return [call for call in calls if not call.is_done]
