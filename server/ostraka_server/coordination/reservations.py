"""Reserves keys in several shards, and renews or releases such a reservation.

The shards are reserved one after another, in key order, so that no two reservations wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.reservation_pb2 import ReservationRequest, ReservedKey, ReserveRequest, ReserveResponse
from ostraka_server.commands.bounds import FROM_KEY_ON, key_bounds
from ostraka_server.coordination.scatter import PartFailed, Scatter
from ostraka_server.gateway.routing import Shard
from ostraka_server.shard.reservations.reservations import RESERVATION_TTL_S

RENEW_INTERVAL_S: Final = RESERVATION_TTL_S / 4
"""The interval at which the keys in the earlier shards are renewed while a later shard has not granted its keys."""


async def merge_reserve(scatter: Scatter) -> Reply:
    """Reserve the keys of each shard in turn, and merge their values.

    If a shard fails, or has ended the reservation instead of granting it, nothing stays reserved. The client may be
    frozen, and its keys in the other shards would then delay other transactions a second time.
    """
    request = scatter.call.parsed.reserve
    reply = Reply()
    reply.reserve.reservation = request.reservation
    reply.reserve.granted = True
    reserved = ReservationRequest(reservation=request.reservation)
    has_ended = False

    renewing = asyncio.create_task(_keep_renewing(scatter, reserved))
    try:
        for keys in _by_shard(request.keys, scatter.shards):
            part = ReserveRequest(reservation=request.reservation, client=request.client, no_wait=request.no_wait)
            part.keys.extend(_only_read(keys) if has_ended else keys)
            if not part.keys:
                continue
            result = await scatter.send(part)

            has_ended = has_ended or result.HasField("error") or not (result.reserve.granted or request.no_wait)
            if has_ended:
                await _release(scatter, reserved)
            else:
                reserved.keys.extend(keys)
            if result.HasField("error"):
                raise PartFailed(result)
            _add(reply.reserve, result.reserve, scatter.bytes_max)
    finally:
        renewing.cancel()
    return reply


def _add(whole: ReserveResponse, part: ReserveResponse, bytes_max: int) -> None:
    if not whole.HasField("header"):
        whole.header.CopyFrom(part.header)
    whole.granted &= part.granted

    fits = not whole.kvs or whole.ByteSize() + part.ByteSize() <= bytes_max
    if fits:
        whole.kvs.extend(part.kvs)
    whole.more |= part.more or not fits


def _only_read(keys: Sequence[ReservedKey]) -> list[ReservedKey]:
    read = (each.key for each in keys if each.use != ReservedKey.WRITE and not each.range_end)
    return [ReservedKey(key=key, use=ReservedKey.UNRESERVED) for key in read]


async def merge_reservation(scatter: Scatter) -> Reply:
    """Renew or release a reservation in each shard of its keys."""
    request = getattr(scatter.call.parsed, scatter.call.spec.name)
    parts = [
        ReservationRequest(reservation=request.reservation, keys=keys)
        for keys in _by_shard(request.keys, scatter.shards)
    ]
    replies = await asyncio.gather(*map(scatter.send, parts))
    return next((reply for reply in replies if not reply.reservation.existed), replies[0])


async def _keep_renewing(scatter: Scatter, reserved: ReservationRequest) -> None:
    while True:
        await scatter.clock.sleep(RENEW_INTERVAL_S)
        if reserved.keys:
            await scatter.client.request(Command(renew_reservation=reserved), scatter.clock.now() + RESERVATION_TTL_S)


async def _release(scatter: Scatter, reserved: ReservationRequest) -> None:
    if reserved.keys:
        await scatter.client.request(Command(release_reservation=reserved), scatter.clock.now() + RENEW_INTERVAL_S)
        del reserved.keys[:]


def _by_shard(keys: Sequence[ReservedKey], shards: Sequence[Shard]) -> list[list[ReservedKey]]:
    """Return the keys and the parts of the ranges in each shard that has some, in the order of the shards."""
    parts = ([part for each in keys if (part := _within(each, shard)) is not None] for shard in shards)
    return [part for part in parts if part]


def _within(reserved: ReservedKey, shard: Shard) -> ReservedKey | None:
    start, end = key_bounds(reserved.key, reserved.range_end)
    start = max(start, shard.start)
    end = min(filter(None, (end, shard.end)), default=None)
    if end is not None and start >= end:
        return None
    return ReservedKey(key=start, range_end=end or FROM_KEY_ON, use=reserved.use) if reserved.range_end else reserved
