"""Splits the shards that this node leads: on request, at the configured keys, and when they are too large or too busy.

`hosting/child_shards.py` creates the new shard's replica on each node once the split is applied.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

from ostraka._shared.etcd_prefix import is_inside
from ostraka._shared.waiting import until
from ostraka.clock import Clock, interruptible, next_turn
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.errors import RequestFailed, as_reply
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.config import Config
from ostraka_server.disk.store import DamagedStore
from ostraka_server.gateway.routing import SHARDS_MAX, SYSTEM_GROUP, RoutingTable
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.levels import Level
from ostraka_server.logging_setup import fields
from ostraka_server.machine import KeyRange, ScanBudget
from ostraka_server.machine.mvcc.walk import Walk
from ostraka_server.shard.group import Group

CHECK_INTERVAL_S = 2.0
"""How often a leader checks whether one of its shards must be split."""

NUMBER_WAIT_S = 1.0
"""How long a split waits for the new shard's number. The system group normally reserves it within milliseconds."""

POLL_S = 0.01
"""How often a split in progress checks whether its current step has finished."""

STRIDE = 256
"""The work that the search for the median key does in one event loop iteration, in rows of a `ScanBudget`."""

log = logging.getLogger("ostraka.group")


class Splitter:
    """Decides when to split a shard, and proposes the split."""

    def __init__(
        self,
        config: Config,
        hosted: Mapping[int, HostedGroup],
        table: RoutingTable,
        next_number: Callable[[int], int],
        clock: Clock,
        etcd_prefix: Callable[[], bytes | None] = lambda: None,
        rejection: errors.LevelRejection = errors.needs_upgrade,
    ) -> None:
        """Create the component that decides when to split a shard.

        `next_number` returns the number that is reserved for a group's next child shard, or 0 if there is none.
        `etcd_prefix` returns the prefix of etcd's API, which no split may divide, or None.
        """
        self._config = config
        self._hosted = hosted
        self._table = table
        self._next_number = next_number
        self._clock = clock
        self._etcd_prefix = etcd_prefix
        self._rejection = rejection
        self.listeners: list[Callable[[int, int, str, float], object]] = []
        """Called after each automatic split with the parent shard, the new shard, the reason, and the duration."""
        self._logged: dict[int, str] = {}
        """The reason why each group's last automatic split failed, so that it is logged only once."""
        self._splitting: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def split(self, group: int, at: bytes | None, deadline: float) -> bytes:
        """Split a group that this node leads at the key `at`, or at its median key if `at` is None.

        Return the first key of the new shard once that shard has a leader. Raises RequestFailed.
        """
        hosted, was_proposed = self._hosted.get(group), False
        if hosted is None:  # The shard has just moved to other nodes.
            raise RequestFailed(errors.no_leader(group))
        if at is not None and _begins_with(hosted.group.machine.key_range, at):
            return at
        if hosted.group.machine.key_range.is_pinned:
            raise RequestFailed(errors.pinned(group))
        async with interruptible(self._clock, deadline), self._splitting[group]:
            key = await self._median(hosted) if at is None else at
            has_room = key is None or await hosted.has_room_to_split(key)
            self._check(hosted, key)
            if key is None:
                raise RequestFailed(errors.invalid(f"shard {group} has too few keys to be split in the middle"))
            if not has_room:
                raise RequestFailed(
                    errors.too_large(
                        f"a split copies a part of the store of shard {group} ({hosted.store_bytes} bytes), and the "
                        "disk does not have enough space: free some space or enlarge the volume"
                    )
                )
            number_deadline = self._clock.now() + NUMBER_WAIT_S
            if not await until(self._clock, lambda: self._next_number(group) > 0, number_deadline, poll_s=POLL_S):
                raise RequestFailed(errors.no_shard_number(group))
            number = self._next_number(group)
            await self._flush(hosted)  # Unflushed changes would delay the start of the new shard.
            was_proposed = True
            return await self._propose(hosted, number, key)
        raise RequestFailed(errors.deadline(surely_not_done=not was_proposed))

    async def run(self) -> None:
        """Split shards automatically until cancelled. This also updates the request rate of every replica."""
        while True:
            has_split = False
            for number, each in list(self._hosted.items()):
                each.measure()
                if number != SYSTEM_GROUP and each.group.replica.serving and not each.group.lost:
                    has_split |= await self._split_if_needed(number, each)
            if not has_split:
                await self._clock.sleep(CHECK_INTERVAL_S)

    async def _split_if_needed(self, number: int, hosted: HostedGroup) -> bool:
        """Split the shard if the configuration calls for it, and return whether it was split."""
        key_range, limits, load = hosted.group.machine.key_range, self._config.split, hosted.load
        wanted = [key for key in self._boundaries() if key_range.has(key) and not _begins_with(key_range, key)]
        is_large = 0 < limits.above_bytes < hosted.present_bytes and hosted.reclaimer.is_done
        is_busy = 0 < limits.above_operations < load.writes_per_s + load.reads_per_s
        if (wanted or is_large or is_busy) and hosted.group.machine.level >= Level.SHARDS:
            at = wanted[len(wanted) // 2] if wanted else None
            began = self._clock.now()
            result = await as_reply(self.split(number, at, began + CHECK_INTERVAL_S))
            if not isinstance(result, Reply):
                limit = f"it exceeds split.above_{'bytes' if is_large else 'operations'}"
                reason = "it contains a configured boundary" if wanted else limit
                for child in (each.group for each in hosted.group.machine.key_range.children if each.start == result):
                    for listener in self.listeners:
                        listener(number, child, reason, self._clock.now() - began)
                return True
            if self._logged.get(number) != (why := result.error.message):
                self._logged[number] = why
                log.warning("cannot split shard", extra=fields(group=number, why=why))
        return False

    def _boundaries(self) -> Iterable[bytes]:
        """Return the keys at which shards must start. A recovery may have lost a split at an end of etcd's prefix."""
        if (prefix := self._etcd_prefix()) is None:
            return self._config.split_at
        keys = {*self._config.split_at, prefix, after_prefix(prefix) or b""}
        return sorted(key for key in keys if key and not is_inside(key, prefix))

    def _check(self, hosted: HostedGroup, at: bytes | None) -> None:
        """Raise RequestFailed if something prevents the split."""
        group = hosted.group
        if group.lost:
            raise RequestFailed(errors.no_leader(group.shard))
        if group.machine.level < Level.SHARDS:
            raise RequestFailed(self._rejection("a split", Level.SHARDS))
        if at is not None and not group.machine.key_range.has(at):
            raise RequestFailed(errors.wrong_shard(f"shard {group.shard} no longer contains the key {at!r}: try again"))
        prefix = self._etcd_prefix()
        if group.machine.key_range.is_pinned or (at is not None and prefix is not None and is_inside(at, prefix)):
            raise RequestFailed(errors.pinned(group.shard))
        if at is not None and len(at) > (most := self._config.limits.key_bytes_max):
            raise RequestFailed(
                errors.too_large(f"the split key has {len(at)} bytes, but limits.key_bytes_max is {most}")
            )
        if len(self._table.layout.shards) >= SHARDS_MAX:
            raise RequestFailed(
                errors.too_large(
                    f"the cluster already has {SHARDS_MAX} shards, which is the fixed maximum (SHARDS_MAX)"
                )
            )

    async def _propose(self, hosted: HostedGroup, number: int, at: bytes) -> bytes:
        group, key_range = hosted.group, hosted.group.machine.key_range
        if not group.proposer.split(number, at):
            raise RequestFailed(errors.no_leader(group.shard))
        log.info("splitting shard", extra=fields(group=group.id, new=number))

        def is_settled() -> bool:
            return not group.leads or key_range.is_pinned or any(child.group == number for child in key_range.children)

        await until(self._clock, is_settled, poll_s=POLL_S)
        child = next((child for child in key_range.children if child.group == number), None)
        if child is None:
            raise RequestFailed((errors.pinned if key_range.is_pinned else errors.split_interrupted)(group.shard))
        if child.start != at:  # An earlier request had timed out with its entry in flight, and has used the number.
            raise RequestFailed(
                errors.wrong_shard(f"shard {group.shard} was split at another key in the meantime: try again")
            )
        await until(self._clock, lambda: self._table.leader_of(number) is not None, poll_s=POLL_S)
        return at

    async def _flush(self, hosted: HostedGroup) -> None:
        """Wait until all entries that have been applied so far are flushed, or the store has become unusable."""
        group, slot = hosted.group, hosted.group.machine.applied_slot

        def is_flushed() -> bool:
            return group.lost or group.machine.applied_slot - group.machine.unflushed_entries >= slot

        hosted.flusher.hurry()
        await until(self._clock, is_flushed, poll_s=POLL_S)

    async def _median(self, hosted: HostedGroup) -> bytes | None:
        """Return the approximate median key, or None if the shard has fewer than two keys or no usable store."""
        await self._flush(hosted)
        try:
            return await _find_median(hosted.group)
        except DamagedStore as damage:
            hosted.group.applier.report_damage(damage)
            return None


async def _find_median(group: Group) -> bytes | None:
    """Find the median key in steps, between which the group's state machine may be replaced. Raises DamagedStore."""
    key_range = group.machine.key_range
    walk, starts, counts = Walk((key_range.start, key_range.end or None)), [], [0]
    while walk.rest is not None and not group.lost:
        starts.append(walk.rest[0])
        counts.append(counts[-1] + walk.count(group.machine.rows, ScanBudget(STRIDE)))
        await next_turn()
    if group.lost or counts[-1] < 2:
        return None
    middle = counts[-1] // 2
    window = bisect_right(counts, middle) - 1
    with group.machine.rows.scan(starts[window], key_range.end or None, values=False) as rows:
        return next((row.key for row in islice(rows, middle - counts[window], None)), None)


def _begins_with(key_range: KeyRange, key: bytes) -> bool:
    """Return whether `key` is the first key of the range. The smallest valid key is a single zero byte."""
    return key == (key_range.start or b"\0")
