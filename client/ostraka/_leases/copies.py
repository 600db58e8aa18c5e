"""A lease in several shards. Each has a copy that runs out by itself, and names other shards that may have one.

Rule 1. Whoever renews or revokes a lease goes on in the shards that the answers name.
Rule 2. A shard is named by a living copy before it is given its own. So wherever that is interrupted, there is no copy
that the holder does not find, and none of a lease that had ended before.
Rule 3. A new copy has the whole time to live, so the others are renewed with it: keys go together.
Rule 4. A lease is brought only to a shard that has just refused a write for the lack of it. One that is out of reach is
not named, or the lease would be lost with it.
Rule 5. An error says "no effect" only where no shard may have ended the lease or changed its time to live.
Rule 6. One call at a time brings a lease to a shard. Others wait for that, and do it themselves if it fails.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from math import floor
from operator import attrgetter
from typing import Final, TypeVar

from ostraka._calls.batcher import Batcher
from ostraka._calls.caller import Caller
from ostraka._calls.scatter import scatter
from ostraka._codec import SMALLEST_KEY, ms_of
from ostraka._leases.keepalive import LeaseKeeper
from ostraka._leases.validity import Held, NewTtl
from ostraka.clock import Clock
from ostraka.errors import DeadlineExceeded, NoSuchLease, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lease_pb2 import GrantRequest, LeasesRequest, RenewRequest, RenewResponse, RevokeRequest, RevokeResponse

SHORTEST_TTL_MS: Final = 100
"""The servers refuse a shorter one: that cannot take effect."""

_KEY: Final = attrgetter("key")


class LeaseCall:
    """One call of a client about leases, in as many steps as their shards take, all within its timeout."""

    def __init__(self, caller: Caller, batcher: Batcher, keeper: LeaseKeeper, clock: Clock, timeout: float) -> None:
        self._caller = caller
        self._router = caller.router
        self._batcher = batcher
        self._keeper = keeper
        self._clock = clock
        self._timeout = timeout
        self._deadline = clock.now() + timeout
        self._has_begun = False

    async def grant(self, held: Held) -> None:
        """Begin a lease."""
        sent_at = self._clock.now()
        await self._grant(held, held.key)
        held.renewed(sent_at, held.ttl)

    async def renew(self, held: Held, ttl_ms: int = 0, *, add: bool = False) -> float:
        """As RenewRequest says; the seconds left, 0 where it has ended."""
        change = f"the TTL of lease {held.id} was changed in some shards" if ttl_ms else None
        lefts = await scatter(partial(self._renew, ttl_ms=ttl_ms, add=add), held.copies, lambda _: change, key=_KEY)
        return min(each for each in lefts if each is not None)

    async def revoke(self, held: Held) -> bool:
        """End a lease; whether there was one."""
        change = f"lease {held.id} was revoked in some shards"
        return any(await scatter(self._revoke, held.copies, lambda _: change, key=_KEY))

    async def find(self, lease: int) -> Held | None:
        """A lease that was granted elsewhere, with the shards that have it; None where none has."""
        starts: Sequence[bytes] = ()
        while starts != self._starts():
            starts = self._starts()
            ttls = await asyncio.gather(*(self._ttl_in(lease, key) for key in starts))
            await self._caller.refresh(self._deadline, if_stale=any(ttls))
        keys = [key for key, ttl in zip(starts, ttls, strict=True) if ttl]
        if not keys:
            return None
        held = Held(lease, keys[0], max(ttls))
        self._keeper.extend(held, keys[1:])
        return held

    async def put(
        self, leased: Sequence[tuple[bytes, Held | int]], write: Callable[[float], Awaitable[Reply]]
    ) -> Reply:
        """Do a write that puts these keys with these leases, of which those that were granted elsewhere are ids."""
        starts: Sequence[bytes] = [SMALLEST_KEY]  # of the shards by which they were brought to their keys
        while True:
            try:
                return await write(self._left())
            except NoSuchLease:
                if starts == self._starts():
                    await self._caller.refresh(self._deadline)
                if starts == self._starts():
                    raise
            starts = self._starts()
            for lease, keys in self._one_a_shard(leased).items():
                await self._bring_once(lease, keys)

    def _one_a_shard(self, leased: Iterable[tuple[bytes, Held | int]]) -> Mapping[Held | int, Mapping[int, bytes]]:
        """By lease and shard, one of its keys."""
        keys: defaultdict[Held | int, dict[int, bytes]] = defaultdict(dict)
        for key, lease in leased:
            keys[lease][self._router.shard_of(key)] = key
        return keys

    async def _bring_once(self, lease: Held | int, keys: Mapping[int, bytes]) -> None:
        """As `_bring`, but for the shards to which other calls are bringing it and succeed (rule 6)."""
        bringing, layout = self._keeper.bringing, self._router.layout_changes
        others = {shard: other for shard in keys if (other := bringing.get((lease, shard, layout))) is not None}
        mine = {shard: key for shard, key in keys.items() if shard not in others}
        brought: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        bringing.update({(lease, shard, layout): brought for shard in mine})
        is_brought = False
        try:
            is_brought = await self._bring(lease, mine)
        finally:
            brought.set_result(is_brought)
            for shard in mine:
                del bringing[lease, shard, layout]
        for other in others.values():
            await self._caller.pause(self._deadline, other)
        failed = [shard for shard, other in others.items() if not (other.done() and other.result())]
        await self._bring(lease, {shard: keys[shard] for shard in failed})

    async def _bring(self, lease: Held | int, keys: Mapping[int, bytes]) -> bool:
        """Have the shards of these keys know a lease. False where that has ended, or there are no keys."""
        if not keys or not (held := lease if isinstance(lease, Held) else await self.find(lease)):
            return False
        keys = {shard: key for shard, key in keys.items() if shard != self._router.shard_of(held.key)}
        if not keys:
            return True
        first = await self._name_shards(held, held.key, keys)
        if not first.remaining_ms[0]:
            return False
        await scatter(lambda shard: self._copy(held, keys[shard], shard, first.header.shard), keys.keys)
        if await self.renew(held):
            return True
        await scatter(lambda key: self.revoke(Held(held.id, key, held.ttl)), keys.values)
        return False

    async def _copy(self, held: Held, key: bytes, shard: int, first: int) -> None:
        """Into the shard of this key, which the `first` one names already."""
        if (granted_in := await self._grant(held, key)) != shard:  # it was split
            await self._name_shards(held, held.key, [granted_in])
        await self._name_shards(held, key, [first])

    async def _grant(self, held: Held, key: bytes) -> int:
        """In the shard of this key; the number of that shard."""
        request = GrantRequest(key=key, lease=held.id, ttl_ms=ms_of(held.ttl))
        return (await self._write(Command(grant=request), key)).grant.header.shard

    async def _name_shards(self, held: Held, key: bytes, shards: Iterable[int]) -> RenewResponse:
        """Tell the shard of this key that others have copies: by a renewal that adds no time."""
        request = RenewRequest(key=key, leases=[held.id], add=True, shards=list(shards))
        return (await self._write(Command(renew=request), key)).renew

    async def _renew(self, held: Held, ttl_ms: int, *, add: bool) -> float | None:
        """In one shard. None where that was only thought to have it."""
        request, sent_at = RenewRequest(key=held.key, leases=[held.id], ttl_ms=ttl_ms, add=add), self._clock.now()
        over = [new for new in held.new_ttls if new.is_given_up]  # none takes effect after a later write
        new = NewTtl(ttl_ms / 1000)
        if not add and ttl_ms >= SHORTEST_TTL_MS:
            over.append(new)
            with self._keeper.rescheduling(held):
                held.expect(new, sent_at)
        try:
            answer = (await self._write(Command(renew=request), held.key)).renew
            await self._learn_shards(held, answer)
        except BaseException:
            new.is_given_up = True
            raise
        if not (left := answer.remaining_ms[0] / 1000) and not held.is_sure:
            self._keeper.forget(held)
            return None
        held.ttl = held.ttl if add else ttl_ms / 1000 or held.ttl  # by which it is renewed from now on
        with self._keeper.rescheduling(held):
            held.answered(sent_at, left, over, self._clock.now(), added=add)
        return left

    async def _revoke(self, held: Held) -> bool:
        answer = (await self._write(Command(revoke=RevokeRequest(key=held.key, lease=held.id)), held.key)).revoke
        await self._learn_shards(held, answer)
        return answer.revoked

    async def _ttl_in(self, lease: int, key: bytes) -> float:
        """Of the copy in the shard of this key; 0 where there is none."""
        command = Command(leases=LeasesRequest(key=key, lease=lease))
        reply = await self._caller.call(command.SerializeToString(), key, write=False, timeout=self._left())
        return reply.leases.leases[0].ttl_ms / 1000 if reply.leases.leases else 0.0

    async def _learn_shards(self, held: Held, answer: RenewResponse | RevokeResponse) -> None:
        while not self._keeper.knows_shards(answer):  # the node that tells the layout may be behind
            if not await self._caller.refresh(self._deadline):
                raise OutcomeUnknown(f"lease {held.id} also exists in a new shard, which could not be located in time")
        self._keeper.name_shards(held, answer.shards)

    async def _write(self, command: Command, key: bytes) -> Reply:
        return await self._batcher.write(command, key, self._left())

    def _starts(self) -> Sequence[bytes]:
        return [start or SMALLEST_KEY for start in self._router.starts]

    def _left(self) -> float:
        """The timeout of the next step, in whole tenths of a second: calls with the same one share a batch."""
        if not self._has_begun:
            self._has_begun = True
            return self._timeout
        left = self._deadline - self._clock.now()
        if left <= 0:
            raise DeadlineExceeded(f"not all shards of the lease responded within {self._timeout:g} s")
        return floor(left * 10) / 10 or left
