"""Renews the leases that a client holds, all that are due in one command, and knows when one is lost.

Rule 1. A lease is lost once it is not believed any more (`validity.py`), or a shard that had it does not know it.
Rule 2. A renewal without an answer has not happened, as far as this side knows. It is tried again until rule 1 ends it.
Only one attempt is in flight, with all the time that is left. Extra attempts on a timer would multiply the load on a
leader that is already slow. If the leader hangs, `failover.py` ends the attempt, and the next one goes elsewhere.
Rule 3. A lease that the program can no longer release is not renewed, and is reported lost.
Rule 4. A lease that has keys in several shards is renewed in each of them, and lost with any.
Rule 5. Leases that were renewed together may be in several shards by now. That one is unknown counts only where its own
shard has answered; that it lives, only once the shards that the answer names are known.
Rule 6. After a run of splits each copy names the next only, and to follow them one by one would outlast the lease. So
the shards that came out of a newly named one are guessed to have copies, and asked at once. No guess loses a lease.
Rule 7. An answer does not tell for which of its leases it names a shard. Where there are several, that shard is a guess
for each, and they stay due: they are asked for in ever smaller groups, until the guess is confirmed or they are alone.
The first smaller groups wait `AGAIN_S`, so that the guess is usually confirmed before they have to be divided again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from math import ceil, inf
from typing import Final

from ostraka._calls.caller import Caller
from ostraka._codec import SMALLEST_KEY
from ostraka._leases.validity import RENEWED_AT, Held, Name
from ostraka.background import Background
from ostraka.clock import Clock, Timer
from ostraka.errors import ClientClosed, OstrakaError
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import RenewResponse, RevokeResponse

TOGETHER: Final = 0.5
"""Leases are renewed with others when so much of their `RENEWED_AT` is over, unless there are `MANY` of these."""
MANY: Final = 100
GROUPS: Final = 10
"""Into so many a group is cut by rule 7."""
AGAIN_S: Final = 0.05
"""Between two tries to renew."""
RENEWED_TOGETHER_MAX: Final = 1000
"""More in one command would hold up the nodes for too long."""
STALE_MAX: Final = 1000


class LeaseKeeper:
    """One client's, on its event loop."""

    def __init__(self, caller: Caller, clock: Clock) -> None:
        self._caller = caller
        self._router = caller.router
        self._clock = clock
        self._held: dict[Name, Held] = {}
        self._order: list[tuple[float, Name]] = []
        """A heap of when leases are due, and their names. Some are of leases that were dropped, or renewed since."""
        self._watched: dict[Held, Timer] = {}
        """Leases that are not renewed, with the timers that report their expiry."""
        self._task: asyncio.Task[None] | None = None
        self._background = Background()
        self._news = asyncio.Event()
        self._wakes_at = inf
        self.bringing: dict[tuple[Held | int, int, int], asyncio.Future[bool]] = {}
        """By lease, shard and changes of the layout: whether the call that is bringing it there succeeds."""

    @property
    def held(self) -> list[Held]:
        """The leases that it renews."""
        return [held for held in self._held.values() if held.whole is None]

    def keep(self, held: Held) -> None:
        """Renew a lease from now on."""
        for each in held.copies():
            self._held[each.name] = each
            self._queue(each)
            if each.due_at < self._wakes_at:
                self._news.set()
        if self._task is None or self._task.done():
            self._task = self._background.start(self._run())

    def watch(self, held: Held) -> None:
        """Report the loss of a lease when it expires, without renewing it."""
        self._unwatch(held)
        if held.is_believed(self._clock.now()):
            expiry = min(each.believed_until for each in held.copies())
            self._watched[held] = self._clock.call_at(expiry, lambda: self.watch(held))
        else:
            self.lose(held)

    def _unwatch(self, held: Held) -> None:
        if (timer := self._watched.pop(held, None)) is not None:
            timer.cancel()

    @contextmanager
    def rescheduling(self, held: Held) -> Iterator[None]:
        """Around what may change when a lease is due."""
        due_at = held.due_at
        yield
        if held.due_at != due_at and self._is_kept(held):
            self.keep(held)
        elif (whole := held.whole or held) in self._watched:
            self.watch(whole)

    def drop(self, held: Held) -> None:
        """It is given back, or is not to be renewed any more."""
        for each in (held, *held.parts, *held.guesses):
            if self._is_kept(each):
                del self._held[each.name]
        held.guesses.clear()
        self._unwatch(held)

    def forget(self, part: Held) -> None:
        """Its shard was only thought to have something of the lease."""
        if part.whole is not None and part in part.whole.parts:
            part.whole.parts.remove(part)
            part.whole.shards = None
            self.drop(part)

    def _shards_of(self, held: Held) -> frozenset[int]:
        changes = self._router.layout_changes
        if held.shards is None or held.shards[0] != changes:
            held.shards = changes, frozenset([self._router.shard_of(each.key) for each in held.copies()])
        return held.shards[1]

    def knows_shards(self, answer: RenewResponse | RevokeResponse) -> bool:
        """Whether the layout has the shards that an answer tells of; else it is asked for."""
        named = (answer.header.shard, *answer.shards) if answer.shards else ()
        return all(self._caller.key_in(shard) is not None for shard in named)

    def extend(self, held: Held, keys: Iterable[bytes]) -> None:
        """The shards of these keys, one of each, may have something of the lease: for as long as `held` is believed."""
        for key in keys:
            self._add(held, key)

    def name_shards(self, held: Held, shards: Sequence[int]) -> Sequence[int]:
        """The same of shards that the layout has, by their numbers. Gives those that were neither known nor guessed."""
        return [shard for shard in shards if self._add(held, self._caller.key_in(shard) or SMALLEST_KEY)]

    def _add(self, held: Held, key: bytes) -> bool:
        """Have the shard of this key among the parts; whether nothing was known or guessed of it."""
        whole, shard = held.whole or held, self._router.shard_of(key)
        if shard in (known := self._shards_of(whole)):
            return False
        whole.shards = self._router.layout_changes, known | {shard}
        if (guess := self._held.get((whole.id, key))) is not None and guess in whole.guesses:
            del whole.guesses[guess]
            whole.parts.append(guess)
            return False
        whole.parts.append(part := self._part(held, key))
        if self._is_kept(whole):
            self.keep(part)
        return True

    def _guess(self, held: Held, keys: Iterable[bytes]) -> None:
        whole = held.whole or held
        for key in keys if self._is_kept(whole) else ():
            if self._router.shard_of(key) not in self._shards_of(whole) and (whole.id, key) not in self._held:
                guess = self._part(held, key)
                whole.guesses[guess] = None
                self.keep(guess)

    def _part(self, held: Held, key: bytes) -> Held:
        """One that is due now, and believed for as long as `held`."""
        whole = held.whole or held
        now, until = self._clock.now(), held.believed_until
        return Held(whole.id, key, whole.ttl, whole, is_sure=False, believed_until=until, due_at=now)

    def _is_kept(self, held: Held) -> bool:
        return self._held.get(held.name) is held

    async def close(self) -> None:
        """Stop renewing, and report the loss of every lease that was being renewed."""
        for held in self.held:
            self.lose(held)
        for held in list(self._watched):
            self._unwatch(held)
        self._held.clear()
        await self._background.cancel()

    async def _run(self) -> None:
        while self._held:
            first, now = self._first(), self._clock.now()
            if first is None or first.due_at > now:
                await self._until(inf if first is None else first.due_at)
                continue
            for due in self._by_shards(self._take_due(now)):  # no shard's wait for another's
                self._background.start(self._renew_in_turn(due, now))

    async def _renew_in_turn(self, due: list[Held], now: float) -> None:
        """Renew leases that are due, and put them in order again."""
        if not await self._renew(due, now):
            await self._caller.pause(now + AGAIN_S)
        now = self._clock.now()
        for held in due:
            if not self._is_kept(held):
                continue
            if held.is_believed(now) and not held.is_guess:
                self._queue(held)
            else:
                self.lose(held)
        self._news.set()

    async def _until(self, due_at: float) -> None:
        """Wait for it, or for another lease."""
        self._news.clear()
        self._wakes_at = due_at
        alarm = None if due_at == inf else self._clock.call_at(due_at, self._news.set)
        try:
            await self._news.wait()
        finally:
            self._wakes_at = inf
            if alarm is not None:
                alarm.cancel()

    def _queue(self, held: Held) -> None:
        if len(self._order) > 2 * len(self._held) + STALE_MAX:
            self._order = [(each.due_at, each.name) for each in self._held.values()]
            heapify(self._order)
        heappush(self._order, (held.due_at, held.name))

    def _first(self) -> Held | None:
        """The next lease that is due."""
        while self._order:
            due_at, name = self._order[0]
            held = self._held.get(name)
            if held is not None and held.due_at == due_at:
                return held
            heappop(self._order)
        return None

    def _take_due(self, now: float) -> list[Held]:
        """Leases to be renewed now: those that are due, and others that soon are."""
        due: list[Held] = []
        while (held := self._first()) is not None:
            early = 1 - TOGETHER if len(due) < MANY else 0.0
            if now < held.due_at - held.ttl * RENEWED_AT * early:
                break
            heappop(self._order)
            if due and held is due[-1]:  # it was put in order twice
                continue
            if held.is_believed(now) and held.in_use():
                due.append(held)
            else:
                self.lose(held)
        return due

    def _by_shards(self, due: Iterable[Held]) -> Iterable[list[Held]]:
        """Those of one shard that have the same other shards, in groups that are renewed with one command."""
        together: defaultdict[tuple[int, frozenset[int], int], list[Held]] = defaultdict(list)
        for held in due:
            size = held.group_size or RENEWED_TOGETHER_MAX
            together[self._router.shard_of(held.key), self._shards_of(held.whole or held), size].append(held)
        return [each[at : at + size] for (*_, size), each in together.items() for at in range(0, len(each), size)]

    async def _renew(self, due: list[Held], now: float) -> bool:
        """Renew leases with one command. Those that the response does not settle stay due (rule 5).

        Returns whether they may be sent again immediately."""
        command, key = Command(), max(held.key for held in due)
        command.renew.key = key
        command.renew.leases.extend([held.id for held in due])
        timeout = max(AGAIN_S, min(held.believed_until for held in due) - now)
        sent_at = self._clock.now()
        try:
            reply = await self._caller.call(command.SerializeToString(), key, write=True, timeout=timeout)
        except ClientClosed:
            self._held.clear()
            return True
        except OstrakaError:
            return False
        if not self.knows_shards(reply.renew):
            return False
        shard, others = self._router.shard_of(key), list(reply.renew.shards)
        living = sum(map(bool, reply.renew.remaining_ms))
        awaits_guess = False
        for held, left_ms in zip(due, reply.renew.remaining_ms, strict=False):
            if left_ms and self._router.shard_of(held.key) == shard:
                held.is_sure = True
                if held.is_guess:
                    self._add(held, held.key)
                if self._follow(held, others, is_alone=living == 1):
                    held.group_size = 0
                    held.renewed(sent_at, left_ms / 1000)
                else:
                    awaits_guess |= not held.group_size
                    held.group_size = ceil(len(due) / GROUPS)
            elif self._is_answered_for(held, key, reply.renew) and self._is_kept(held):  # else it was given back
                self._end(held)
        return bool(reply.renew.remaining_ms) and not awaits_guess

    def _follow(self, held: Held, shards: Sequence[int], *, is_alone: bool) -> bool:
        """Go on in the shards that an answer names (rules 6 and 7); whether all of its own are among its parts."""
        if is_alone:
            for new in self.name_shards(held, shards):
                self._guess(held, self._router.split_off(new))
            return True
        unknown = [shard for shard in shards if shard not in self._shards_of(held.whole or held)]
        for new in unknown:
            self._guess(held, [self._caller.key_in(new) or SMALLEST_KEY, *self._router.split_off(new)])
        return not unknown

    def _is_answered_for(self, held: Held, highest: bytes, answer: RenewResponse) -> bool:
        """Whether its own shard has answered a renewal that went by the `highest` key. A split never moves the start of
        a shard: one that has that key has all from its start up to it, however old the layout is here."""
        return held.key == highest or self._router.shard_of(held.key) == answer.header.shard

    def _end(self, held: Held) -> None:
        """A shard does not know it. Where it was only thought to, nothing is lost."""
        if held.is_sure:
            self.lose(held)
        else:
            self.forget(held)

    def lose(self, held: Held) -> None:
        """Stop renewing a lease, and report its loss once."""
        whole = held.whole or held
        if held.is_guess:
            del whole.guesses[held]
            return self.drop(held)
        self.drop(whole)
        if not whole.is_lost:
            whole.is_lost = True
            whole.on_lost()
