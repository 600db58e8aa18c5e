"""Splitting shards: where somebody asks for it, where the configuration names a key, and by itself where one has grown.

The node that leads a shard splits it. What comes of that on every node is the business of `hosting/child_shards.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping

from ostraka.clock import Clock, next_turn
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.config import Config
from ostraka_server.disk.store import DamagedStore
from ostraka_server.gateway.layout import SHARDS_MAX, SYSTEM_GROUP
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.levels import Level
from ostraka_server.logging_setup import fields
from ostraka_server.machine import KeyRange
from ostraka_server.shard.group import Group
from ostraka_server.shard.transfer import within

LOOK_S = 2.0
"""A leader looks this often whether one of its shards is to be split."""

NUMBER_WAIT_S = 1.0
"""After a split the system group has the next number within milliseconds."""

POLL_S = 0.01
"""Who waits for a split looks this often whether it is done."""

STRIDE = 1 << 16
"""Keys that are passed at once on the way to the middle of a shard: they take some 5 ms."""

log = logging.getLogger("ostraka.group")


class Splitter:
    """One node's."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._config = config
        self._clock = clock
        self._hosted: Mapping[int, HostedGroup] = {}
        self._next_number: Callable[[int], int] = lambda group: 0
        self._told: dict[int, str] = {}
        """Why a shard could not be split by itself, which is told once."""
        self._splitting: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def split(self, group: int, at: bytes | None, deadline: float) -> Reply | bytes:
        """Have a shard begin with the key `at`, by default one in the middle, split off from the shard that this group
        serves, and which is led here. The key, once the new shard has a leader; else why that is not so."""
        hosted, began = self._hosted[group], False
        if at is not None and _begins_with(hosted.group.machine.key_range, at):
            return at
        found: Reply | bytes = errors.deadline(surely_not_done=True)

        async def attempt() -> None:
            nonlocal began, found
            async with self._splitting[group]:
                key = await self._middle(hosted) if at is None else at
                refusal = self._refuse(hosted, key)
                if refusal is not None or key is None:
                    found = refusal or errors.invalid(f"shard {group} has too few keys to be split in the middle")
                    return
                patience = self._clock.now() + NUMBER_WAIT_S
                while not (number := self._next_number(group)):
                    if self._clock.now() > patience:
                        found = errors.no_shard_number(group)
                        return
                    await self._clock.sleep(POLL_S)
                await self._flushed(hosted)  # what is left to flush at the split keeps the new shard waiting
                began = True
                found = await self._propose(hosted, number, key)

        if not await within(self._clock, deadline, attempt()) and began:
            return errors.deadline(surely_not_done=False)
        return found

    async def run(self, hosted: Mapping[int, HostedGroup], next_number: Callable[[int], int]) -> None:
        """Split by itself what is to be split, for ever. `next_number`: of the shard that is split off from a group's
        next; 0 while there is none."""
        self._hosted, self._next_number = hosted, next_number
        while True:
            has_split = False
            for number, each in list(hosted.items()):
                each.measure()
                if number != SYSTEM_GROUP and each.group.replica.serving and not each.group.lost:
                    has_split |= await self._look(number, each)
            if not has_split:
                await self._clock.sleep(LOOK_S)

    async def _look(self, number: int, hosted: HostedGroup) -> bool:
        """Whether the shard was split."""
        domain, limits, load = hosted.group.machine.key_range, self._config.split, hosted.load
        wanted = [key for key in self._config.split_at if domain.has(key) and not _begins_with(domain, key)]
        is_large = 0 < limits.above_bytes < hosted.present_bytes and hosted.reclaimer.is_done
        is_busy = 0 < limits.above_operations < load.writes_per_s + load.reads_per_s
        if (wanted or is_large or is_busy) and hosted.group.machine.level >= Level.SHARDS:
            at = wanted[len(wanted) // 2] if wanted else None
            result = await self.split(number, at, self._clock.now() + LOOK_S)
            if not isinstance(result, Reply):
                return True
            if self._told.get(number) != (why := result.error.message):
                self._told[number] = why
                log.warning("cannot split shard", extra=fields(group=number, why=why))
        return False

    def _refuse(self, hosted: HostedGroup, at: bytes | None) -> Reply | None:
        group = hosted.group
        if group.lost:
            return errors.no_leader(group.shard)
        if group.machine.level < Level.SHARDS:
            return errors.needs_upgrade("a split", Level.SHARDS)
        if at is not None and not group.machine.key_range.has(at):
            return errors.wrong_shard(f"shard {group.shard} no longer contains the key {at!r}: try again")
        if at is not None and len(at) > (most := self._config.limits.key_bytes_max):
            return errors.too_large(f"the split key has {len(at)} bytes, but limits.key_bytes_max is {most}")
        if len(self._hosted) > SHARDS_MAX:  # one of them is the system group
            return errors.too_large(
                f"the cluster already has {SHARDS_MAX} shards, which is the fixed maximum (SHARDS_MAX)"
            )
        if not hosted.has_room_to_split:
            return errors.too_large(
                f"a split copies the store of shard {group.shard} ({hosted.store_bytes} bytes), and the disk does not "
                "have enough space: free some space or enlarge the volume"
            )
        return None

    async def _propose(self, hosted: HostedGroup, number: int, at: bytes) -> Reply | bytes:
        group, domain = hosted.group, hosted.group.machine.key_range
        if not group.own.split(number, at):
            return errors.no_leader(group.shard)
        log.info("splitting shard", extra=fields(group=group.id, new=number))
        while group.leads and not any(birth.group == number for birth in domain.children):
            await self._clock.sleep(POLL_S)
        birth = next((birth for birth in domain.children if birth.group == number), None)
        if birth is None:
            return errors.split_interrupted(group.shard)
        if birth.start != at:  # An earlier request had timed out with its entry in flight, and has used the number.
            return errors.wrong_shard(f"shard {group.shard} was split at another key in the meantime: try again")
        while number not in self._hosted or not self._hosted[number].group.replica.leader:
            await self._clock.sleep(POLL_S)
        return at

    async def _flushed(self, hosted: HostedGroup) -> None:
        """Return once the store has what was applied until now, or is lost."""
        slot = hosted.group.machine.applied_slot
        hosted.flusher.hurry()
        while (
            not hosted.group.lost and (machine := hosted.group.machine).applied_slot - machine.unflushed_entries < slot
        ):
            await self._clock.sleep(POLL_S)

    async def _middle(self, hosted: HostedGroup) -> bytes | None:
        """A key with about as many keys before it as behind it; None also where the store is lost."""
        await self._flushed(hosted)
        try:
            return await _middle_of(hosted.group)
        except DamagedStore as damage:
            hosted.group.applier.damaged(damage)
            return None


async def _middle_of(group: Group) -> bytes | None:
    """Raises DamagedStore. Between two strides the group may get another machine."""
    start, end = group.machine.key_range.start, group.machine.key_range.end or None
    marks = [start]
    while not group.lost and (mark := group.machine.rows.milestone(marks[-1], end=end, keys=STRIDE)) is not None:
        marks.append(mark)
        await next_turn()
    if group.lost:
        return None
    if len(marks) > 2:
        return marks[len(marks) // 2]
    keys = group.machine.rows.count(start, end)
    return group.machine.rows.milestone(start, end=end, keys=keys // 2) if keys > 1 else None


def _begins_with(domain: KeyRange, key: bytes) -> bool:
    """The first shard begins with the smallest key that there is."""
    return key == (domain.start or b"\0")
