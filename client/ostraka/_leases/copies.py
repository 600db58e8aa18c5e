"""Manages a lease that has keys in several shards.

Each of those shards has a copy of the lease, which expires independently and names other shards that may have a copy.

1. A renewal or revocation continues in all shards that the responses name.
2. A live copy names a shard before that shard gets its own copy. Wherever this is interrupted, the holder can find
   every copy, and a lease that has already ended gets no new copy.
3. A new copy starts with the full TTL, so the other copies are renewed with it. All keys then expire together.
4. A lease is copied only to a shard that has just rejected a write because it lacks the lease. An unreachable shard is
   never named, because the lease would be lost with it.
5. An error says "not applied" only if no shard can have ended the lease or changed its TTL.
6. Only one call at a time copies a lease to a shard. Other calls wait for it, and take over if it fails.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from math import floor
from operator import attrgetter
from typing import Final

from ostraka._calls.batcher import Batcher
from ostraka._calls.caller import Caller
from ostraka._calls.scatter import scatter
from ostraka._codec import SMALLEST_KEY, ms_of
from ostraka._leases.keepalive import LeaseKeeper
from ostraka._leases.validity import HeldLease, PendingTtl
from ostraka.clock import Clock
from ostraka.errors import DeadlineExceeded, NoSuchLease, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lease_pb2 import GrantRequest, LeasesRequest, RenewRequest, RenewResponse, RevokeRequest, RevokeResponse

SHORTEST_TTL_MS: Final = 100
"""The minimum TTL of a lease that the nodes accept."""

_KEY: Final = attrgetter("key")


class LeaseCall:
    """One operation on leases, which may need requests to several shards. All of them share one deadline."""

    def __init__(self, caller: Caller, batcher: Batcher, keeper: LeaseKeeper, clock: Clock, timeout: float) -> None:
        self._caller = caller
        self._router = caller.router
        self._batcher = batcher
        self._keeper = keeper
        self._clock = clock
        self._timeout = timeout
        self._deadline = clock.now() + timeout
        self._has_begun = False

    async def grant(self, held: HeldLease) -> None:
        """Create the lease `held` in the cluster, in the shard that contains `held.key`."""
        sent_at = self._clock.now()
        await self._grant(held, held.key)
        held.renewed(sent_at, held.ttl)

    async def renew(self, held: HeldLease, ttl_ms: int = 0, *, add: bool = False) -> float:
        """Renew a lease in every shard that has it. Return the seconds left, or 0 if the lease has ended.

        `ttl_ms` and `add` have the meanings of the fields of `RenewRequest`.

        Return the seconds left, or 0 if the lease has ended.
        """
        change = f"the TTL of lease {held.id} was changed in some shards" if ttl_ms else None
        lefts = await scatter(partial(self._renew, ttl_ms=ttl_ms, add=add), held.copies, lambda _: change, key=_KEY)
        return min(each for each in lefts if each is not None)

    async def revoke(self, held: HeldLease) -> bool:
        """Revoke the lease in every shard, and return whether it existed in any."""
        change = f"lease {held.id} was revoked in some shards"
        return any(await scatter(self._revoke, held.copies, lambda _: change, key=_KEY))

    async def find(self, lease: int) -> HeldLease | None:
        """Search all shards for a lease that this client knows only by its id. Return None if no shard has it."""
        starts: Sequence[bytes] = ()
        while starts != self._starts():
            starts = self._starts()
            ttls = await asyncio.gather(*(self._ttl_in(lease, key) for key in starts))
            await self._caller.refresh(self._deadline, if_stale=any(ttls))
        keys = [key for key, ttl in zip(starts, ttls, strict=True) if ttl]
        if not keys:
            return None
        held = HeldLease(lease, keys[0], max(ttls))
        self._keeper.extend(held, keys[1:])
        return held

    async def put(
        self, leased: Sequence[tuple[bytes, HeldLease | int]], write: Callable[[float], Awaitable[Reply]]
    ) -> Reply:
        """Execute a write that attaches keys to leases, and copy the leases to the shards that lack them.

        In `leased`, a lease that was granted elsewhere is given by its id. `write` takes its timeout as an argument.
        """
        starts: Sequence[bytes] = [SMALLEST_KEY]  # The layout for which the leases were last copied.
        while True:
            try:
                return await write(self._left())
            except NoSuchLease:
                if starts == self._starts():
                    await self._caller.refresh(self._deadline)
                if starts == self._starts():
                    raise
            starts = self._starts()
            for lease, keys in self._one_key_per_shard(leased).items():
                await self._copy_once(lease, keys)

    def _one_key_per_shard(
        self, leased: Iterable[tuple[bytes, HeldLease | int]]
    ) -> Mapping[HeldLease | int, Mapping[int, bytes]]:
        """Return, for each lease, one of its keys in each shard."""
        keys: defaultdict[HeldLease | int, dict[int, bytes]] = defaultdict(dict)
        for key, lease in leased:
            keys[lease][self._router.shard_of(key)] = key
        return keys

    async def _copy_once(self, lease: HeldLease | int, keys: Mapping[int, bytes]) -> None:
        """Copy a lease to the shards of these keys, or wait for other calls that are already copying it there."""
        copying, layout = self._keeper.copying, self._router.layout_changes
        others = {shard: other for shard in keys if (other := copying.get((lease, shard, layout))) is not None}
        mine = {shard: key for shard, key in keys.items() if shard not in others}
        copied: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        copying.update({(lease, shard, layout): copied for shard in mine})
        is_copied = False
        try:
            is_copied = await self._copy_to(lease, mine)
        finally:
            copied.set_result(is_copied)
            for shard in mine:
                del copying[lease, shard, layout]
        for other in others.values():
            await self._caller.pause(self._deadline, other)
        failed = [shard for shard, other in others.items() if not (other.done() and other.result())]
        await self._copy_to(lease, {shard: keys[shard] for shard in failed})

    async def _copy_to(self, lease: HeldLease | int, keys: Mapping[int, bytes]) -> bool:
        """Copy a lease to the shards of these keys. Return False if the lease has ended or there are no keys."""
        if not keys or not (held := lease if isinstance(lease, HeldLease) else await self.find(lease)):
            return False
        keys = {shard: key for shard, key in keys.items() if shard != self._router.shard_of(held.key)}
        if not keys:
            return True
        first = await self._link(held, held.key, keys)
        if not first.remaining_ms[0]:
            return False
        await scatter(lambda shard: self._copy(held, keys[shard], shard, first.header.shard), keys.keys)
        if await self.renew(held):
            return True
        await scatter(lambda key: self.revoke(HeldLease(held.id, key, held.ttl)), keys.values)
        return False

    async def _copy(self, held: HeldLease, key: bytes, shard: int, first: int) -> None:
        """Grant an existing lease in the shard of `key` too, and record there that the shard `first` also has it.

        The shard `first` must already list the new shard.
        """
        if (granted_in := await self._grant(held, key)) != shard:  # The shard was split in the meantime.
            await self._link(held, held.key, [granted_in])
        await self._link(held, key, [first])

    async def _grant(self, held: HeldLease, key: bytes) -> int:
        """Grant the lease `held` in the shard that contains `key`, and return that shard's number."""
        request = GrantRequest(key=key, lease=held.id, ttl_ms=ms_of(held.ttl))
        return (await self._write(Command(grant=request), key)).grant.header.shard

    async def _link(self, held: HeldLease, key: bytes, shards: Iterable[int]) -> RenewResponse:
        """Record in the shard of `key` that the lease also exists in `shards`, by a renewal that adds no time."""
        request = RenewRequest(key=key, leases=[held.id], add=True, shards=list(shards))
        return (await self._write(Command(renew=request), key)).renew

    async def _renew(self, held: HeldLease, ttl_ms: int, *, add: bool) -> float | None:
        """Renew a lease in one shard, and return the seconds left.

        Return None if the shard was only presumed to have a copy of the lease and has none.
        """
        request, sent_at = RenewRequest(key=held.key, leases=[held.id], ttl_ms=ttl_ms, add=add), self._clock.now()
        settled = [new for new in held.pending_ttls if new.is_abandoned]  # This write fences them off.
        new = PendingTtl(ttl_ms / 1000)
        if not add and ttl_ms >= SHORTEST_TTL_MS:
            settled.append(new)
            with self._keeper.rescheduling(held):
                held.expect(new, sent_at)
        try:
            response = (await self._write(Command(renew=request), held.key)).renew
            await self._learn_shards(held, response)
        except BaseException:
            new.is_abandoned = True
            raise
        if not (left := response.remaining_ms[0] / 1000) and not held.is_confirmed:
            self._keeper.forget(held)
            return None
        held.ttl = held.ttl if add else ttl_ms / 1000 or held.ttl  # Future renewals use this TTL.
        with self._keeper.rescheduling(held):
            held.record_write(sent_at, left, settled, self._clock.now(), added=add)
        return left

    async def _revoke(self, held: HeldLease) -> bool:
        response = (await self._write(Command(revoke=RevokeRequest(key=held.key, lease=held.id)), held.key)).revoke
        await self._learn_shards(held, response)
        return response.revoked

    async def _ttl_in(self, lease: int, key: bytes) -> float:
        """Return the TTL of `lease` in the shard that contains `key`, or 0 if that shard lacks the lease."""
        command = Command(leases=LeasesRequest(key=key, lease=lease))
        reply = await self._caller.call(command.SerializeToString(), key, write=False, timeout=self._left())
        return reply.leases.leases[0].ttl_ms / 1000 if reply.leases.leases else 0.0

    async def _learn_shards(self, held: HeldLease, response: RenewResponse | RevokeResponse) -> None:
        while not self._keeper.knows_shards(response):  # The node that reports the layout may be lagging.
            if not await self._caller.refresh(self._deadline):
                raise OutcomeUnknown(f"lease {held.id} also exists in a new shard, which could not be located in time")
        self._keeper.name_shards(held, response.shards)

    async def _write(self, command: Command, key: bytes) -> Reply:
        return await self._batcher.write(command, key, self._left())

    def _starts(self) -> Sequence[bytes]:
        return [start or SMALLEST_KEY for start in self._router.starts]

    def _left(self) -> float:
        """Return the timeout for the next request of this lease operation, from the time left until its deadline.

        It is rounded down to 0.1 s, because only requests with equal timeouts share a batch.
        """
        if not self._has_begun:
            self._has_begun = True
            return self._timeout
        left = self._deadline - self._clock.now()
        if left <= 0:
            raise DeadlineExceeded(f"not all shards of the lease responded within {self._timeout:g} s")
        return floor(left * 10) / 10 or left
