"""Reserves keys in several shards, and renews or releases such a reservation.

The shards are reserved one after another, in key order, so that no two reservations wait for each other.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from ostraka._util.background import forget_cancellation
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.reservation_pb2 import ReservationRequest, ReservedKey, ReserveRequest, ReserveResponse
from ostraka_server.replica.calls.conditions import is_transient
from ostraka_server.replica.shard.reservations.reservations import RESERVATION_TTL_S
from ostraka_server.routing.coordination.scatter import PartFailed, Scatter
from ostraka_server.routing.gateway.routing import Shard
from ostraka_server.rules.commands.bounds import FROM_KEY_ON, key_bounds

RENEW_INTERVAL_S: Final = RESERVATION_TTL_S / 4
"""The interval at which the keys in the earlier shards are renewed while a later shard has not granted its keys."""

UPKEEP_TIMEOUT_S: Final = RESERVATION_TTL_S - RENEW_INTERVAL_S
"""The timeout of a renewal or a release. A shard that takes longer counts as down."""


async def merge_reserve(scatter: Scatter) -> Reply:
    """Reserve the keys of each shard in turn, and merge their values.

    If a shard fails, or has ended the reservation instead of granting it, nothing stays reserved. The client may be
    frozen, and its keys in the other shards would then delay other transactions a second time.
    """
    request = scatter.call.parsed.reserve
    reply = Reply()
    reply.reserve.reservation = request.reservation
    reply.reserve.granted = True

    held = _HeldKeys(scatter, request.reservation)
    try:
        for keys in _by_shard(request.keys, scatter.shards):
            part = ReserveRequest(reservation=request.reservation, client=request.client, no_wait=request.no_wait)
            await held.before_waiting_for(keys)
            part.keys.extend(_as_unreserved_reads(keys) if held.has_ended else keys)
            if not part.keys:
                continue

            result = await scatter.send(part)
            if result.HasField("error"):
                raise PartFailed(result)

            # A request that does not wait may be ungranted without having ended, so it keeps its other keys.
            await held.add(keys, is_granted=result.reserve.granted or request.no_wait)
            _merge_response(reply.reserve, result.reserve, scatter.bytes_max)
    except PartFailed:
        await held.release()
        raise
    except asyncio.CancelledError:
        # The shard may have granted the cancelled part already, so its keys are released together with the others.
        await held.add(keys, is_granted=False)
        raise
    finally:
        held.stop_renewing()

    reply.reserve.granted &= not held.has_ended
    return reply


class _HeldKeys:
    """The keys that a request has reserved so far. It keeps them only while the next shard is up."""

    def __init__(self, scatter: Scatter, reservation: int) -> None:
        self.has_ended = False
        """Whether the request has released its keys, and only reads the remaining ones."""
        self._scatter = scatter
        self._reservation = reservation
        self._keys: list[ReservedKey] = []
        self._awaited_key: ReservedKey | None = None
        """A key in the shard for whose response the request is waiting."""
        self._renewing: asyncio.Task[None] | None = None

    async def before_waiting_for(self, keys: Sequence[ReservedKey]) -> None:
        """Start to renew the keys, or release them if the shard of the next `keys` has no leader."""
        if not self._keys:  # Most requests wait in their first shard, and need no task for that.
            return
        client = self._scatter.client
        self._awaited_key = keys[0]
        awaited_shard = client.table.layout.shard_of(self._awaited_key.key)
        if not client.has_route(awaited_shard.group):
            await self.release()
        elif self._renewing is None:
            self._renewing = asyncio.create_task(self._keep_renewing())
            self._renewing.add_done_callback(forget_cancellation)

    async def add(self, keys: Sequence[ReservedKey], *, is_granted: bool) -> None:
        """Record the keys that were sent to a shard. If that shard has not granted them, release all keys."""
        self._keys += keys
        if self.has_ended or not is_granted:
            await self.release()

    async def release(self) -> None:
        """Release all keys, and set `has_ended`."""
        self.has_ended = True
        if not self._keys:
            return
        request = ReservationRequest(reservation=self._reservation, keys=self._keys)
        await self._send(Command(release_reservation=request))

        # The keys are forgotten only now, so that the next release includes them if this one is cancelled.
        self._keys = []

    def stop_renewing(self) -> None:
        """Leave the renewals to the client."""
        if self._renewing is not None:
            self._renewing.cancel()

    async def _keep_renewing(self) -> None:
        """Renew the keys until a renewal finds a shard unavailable, and then release them.

        Each renewal also goes to the awaited shard, so that it fails if that shard is down.
        """
        clock = self._scatter.clock
        due = clock.now() + RENEW_INTERVAL_S
        while True:
            await clock.sleep(max(0.0, due - clock.now()))
            if self.has_ended:
                return
            assert self._awaited_key is not None, "the renewals begin with a wait"

            due = clock.now() + RENEW_INTERVAL_S  # The interval includes the time that this renewal takes.
            request = ReservationRequest(reservation=self._reservation, keys=[*self._keys, self._awaited_key])
            reply = await self._send(Command(renew_reservation=request))
            if reply.HasField("error") and is_transient(reply):
                await self.release()

    async def _send(self, command: Command) -> Reply:
        return await self._scatter.client.request(command, self._scatter.clock.now() + UPKEEP_TIMEOUT_S)


def _merge_response(whole: ReserveResponse, part: ReserveResponse, bytes_max: int) -> None:
    """Add one shard's response to `whole`. Its values are left out if they would exceed `bytes_max`."""
    if not whole.HasField("header"):
        whole.header.CopyFrom(part.header)
    whole.granted &= part.granted

    fits = not whole.kvs or whole.ByteSize() + part.ByteSize() <= bytes_max
    if fits:
        whole.kvs.extend(part.kvs)
    whole.more |= part.more or not fits


def _as_unreserved_reads(keys: Sequence[ReservedKey]) -> list[ReservedKey]:
    """Return the single keys whose values the client expects, marked so that a shard does not reserve them."""
    read = (reserved.key for reserved in keys if reserved.use != ReservedKey.WRITE and not reserved.range_end)
    return [ReservedKey(key=key, use=ReservedKey.UNRESERVED) for key in read]


async def merge_renew_or_release(scatter: Scatter) -> Reply:
    """Renew or release a reservation in each shard of its keys. An error of one shard does not stop the others."""
    request = getattr(scatter.call.parsed, scatter.call.spec.name)
    parts = [
        ReservationRequest(reservation=request.reservation, keys=keys)
        for keys in _by_shard(request.keys, scatter.shards)
    ]
    replies = await asyncio.gather(*map(scatter.send, parts))

    # The worst reply counts: an error, or else one from a shard in which the reservation had ended.
    return max(replies, key=lambda reply: (reply.HasField("error"), not reply.reservation.existed))


def _by_shard(keys: Sequence[ReservedKey], shards: Sequence[Shard]) -> list[list[ReservedKey]]:
    """Return the keys and the parts of the ranges in each shard that has some, in the order of the shards."""
    by_shard = []
    for shard in shards:
        shares = (_within(reserved, shard) for reserved in keys)
        own = [share for share in shares if share is not None]
        if own:
            by_shard.append(own)
    return by_shard


def _within(reserved: ReservedKey, shard: Shard) -> ReservedKey | None:
    """Return the part of a key or a range that is in the shard, if any."""
    start, end = key_bounds(reserved.key, reserved.range_end)
    start = max(start, shard.start)
    bounded_ends = [bound for bound in (end, shard.end) if bound]
    end = min(bounded_ends, default=None)
    if end is not None and start >= end:
        return None

    if not reserved.range_end:
        return reserved
    return ReservedKey(key=start, range_end=end or FROM_KEY_ON, use=reserved.use)
