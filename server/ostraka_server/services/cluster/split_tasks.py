"""Prepares each split in a task of its own, which manual and automatic splits await alike.

1. A shard has at most one such task. It has no deadline, and continues when the request that started it times out.
2. A task never proposes the split, so a request that has timed out has definitely had no effect.
3. A task is never interrupted for another key. Two repeated requests would otherwise undo each other's work forever.
4. A completed preparation is only a hint. Its caller must check again that the split is possible.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Final

from ostraka._util.clock import Clock, next_turn
from ostraka._util.waiting import until
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.services.cluster.middle_key import find_middle
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.split_preparation import KEPT_S, SplitPreparation

POLL_S: Final = 0.01
"""How often a split in progress checks whether its current step has finished."""

SEARCH_SLICE_S: Final = 0.005
"""The time after which the search for the middle key yields to the event loop."""

SEARCH_SLICE_STEPS: Final = 32
"""The number of steps after which that search yields even if it has time left."""

UNFLUSHED_SHARE: Final = 0.125
"""The search for the middle key begins with a flush if the unflushed changes exceed this share of the store's size."""

type Check = Callable[[HostedGroup, bytes | None], None]
"""Raises RequestFailed if something prevents a split at the key, or any split if the key is None."""


@dataclass(slots=True)
class SplitTask:
    """The progress and the result of one preparation."""

    key_range: tuple[bytes, bytes]
    at: bytes | None
    """The requested key, or None for the middle of the shard."""
    key: bytes = b""
    """The first key of the new shard, or empty until it has been chosen."""
    failure: Reply | None = None
    valid_until: float = inf
    """When the voters stop being prepared, so that a later request needs a new task."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def serves(self, at: bytes | None) -> bool:
        """Return whether this prepares the requested split. A repeated request may name the middle key."""
        return at in (self.at, self.key)


class SplitTasks:
    """The preparations for the splits of the shards that this node leads."""

    def __init__(self, preparation: SplitPreparation, check: Check, clock: Clock) -> None:
        self._preparation = preparation
        self._check = check
        self._clock = clock
        self._latest: dict[int, SplitTask] = {}
        """The last task of each group, until a caller has taken its result."""
        self._awaited: set[int] = set()
        """The groups for which a caller is inside `prepared`."""
        self._new: asyncio.Queue[tuple[HostedGroup, SplitTask]] = asyncio.Queue()

    async def run(self) -> None:
        """Run the tasks until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                hosted, task = await self._new.get()
                tasks.create_task(self._run_one(hosted, task))

    def running(self, group: int) -> SplitTask | None:
        """Return the group's task, unless it has ended."""
        task = self._latest.get(group)
        return None if task is None or task.ended.is_set() else task

    @asynccontextmanager
    async def prepared(self, hosted: HostedGroup, at: bytes | None) -> AsyncIterator[bytes]:
        """Yield the first key of the new shard once the split is prepared. Raises RequestFailed.

        The other splits of the shard wait until the block ends.
        """
        group = hosted.group.id

        def is_free() -> bool:
            running = self.running(group)
            return group not in self._awaited and (running is None or running.serves(at))

        await until(self._clock, is_free, poll_s=POLL_S)
        self._awaited.add(group)
        try:
            task = self.running(group) or self._completed(hosted, at) or self._start(hosted, at)
            await task.ended.wait()
            del self._latest[group]
            if task.failure is not None:
                raise RequestFailed(task.failure)
            yield task.key
        finally:
            self._awaited.remove(group)

    def _completed(self, hosted: HostedGroup, at: bytes | None) -> SplitTask | None:
        """Return a task that has prepared this split after its own request timed out, if it is still valid.

        A failed task is not reused, because the cause of its failure may be gone by now.
        """
        task = self._latest.get(hosted.group.id)
        if task is None or task.failure is not None or not task.serves(at):
            return None
        is_current = task.key_range == hosted.group.machine.key_range.range and self._clock.now() < task.valid_until
        return task if is_current else None

    def _start(self, hosted: HostedGroup, at: bytes | None) -> SplitTask:
        task = SplitTask(hosted.group.machine.key_range.range, at)
        self._latest[hosted.group.id] = task
        self._new.put_nowait((hosted, task))
        return task

    async def _run_one(self, hosted: HostedGroup, task: SplitTask) -> None:
        try:
            await self._prepare(hosted, task)
        except RequestFailed as failed:
            task.failure = failed.reply
        self._preparation.release(hosted)
        task.valid_until = self._clock.now() + KEPT_S
        task.ended.set()

    async def _prepare(self, hosted: HostedGroup, task: SplitTask) -> None:
        group = hosted.group.id
        self._check(hosted, task.at)
        key = await self._middle_key(hosted) if task.at is None else task.at
        full = [] if key is None else await self._preparation.voters_without_room(hosted, key)

        self._check(hosted, key)  # A store that has become unusable meanwhile also has no middle key.
        if key is None:
            raise RequestFailed(errors.invalid(f"shard {group} has too few keys to be split in the middle"))

        task.key = key
        # This follows the checks, so that no history is discarded for a split that is rejected anyway.
        await self._make_room(hosted, key, full)

        has_waited = await self._preparation.prepare(hosted, key)
        if has_waited:
            if not hosted.group.leads:
                raise RequestFailed(errors.no_leader(hosted.group.shard))

            # Minutes may have passed, and a split for which no voter has a copy or room would stop the shard.
            self._check(hosted, key)
            full = await self._preparation.voters_without_room(hosted, key)
            await self._make_room(hosted, key, full)
        await self._flush(hosted)  # Unflushed changes would delay the start of the new shard.

    async def _make_room(self, hosted: HostedGroup, key: bytes, full: list[str]) -> None:
        """Make room for the new shard's store on the voters `full`, or raise RequestFailed."""
        group = hosted.group.id
        if full:
            full = await self._preparation.make_room(hosted, key)
            self._check(hosted, key)
        if full:
            raise RequestFailed(
                errors.too_large(
                    f"a split copies a part of the store of shard {group} ({hosted.store_bytes} bytes, of which "
                    f"{hosted.history_bytes} are history), and the disk of {' and '.join(full)} does not have enough "
                    "space: free some space or enlarge the volume"
                )
            )

    async def _flush(self, hosted: HostedGroup) -> None:
        """Wait until all entries that have been applied so far are flushed, or the store has become unusable."""
        group = hosted.group
        slot = group.machine.applied_slot

        def is_flushed() -> bool:
            return not group.has_state or group.machine.applied_slot - group.machine.unflushed_entries >= slot

        hosted.flusher.hurry()
        await until(self._clock, is_flushed, poll_s=POLL_S)

    async def _middle_key(self, hosted: HostedGroup) -> bytes | None:
        """Return the approximate median key, or None if the shard has fewer than two keys or no usable store."""
        group = hosted.group
        if group.machine.unflushed_bytes >= UNFLUSHED_SHARE * hosted.store_bytes:
            await self._flush(hosted)

        # The replica may begin a large entry or lose its state during any pause, so each slice checks that first.
        steps = find_middle(hosted)
        try:
            while True:
                await until(self._clock, lambda: not group.applier.is_within_entry, poll_s=POLL_S)
                if not group.has_state:
                    return None

                slice_end = self._clock.now() + SEARCH_SLICE_S
                for _ in range(SEARCH_SLICE_STEPS):
                    next(steps)
                    if self._clock.now() >= slice_end:
                        break
                await next_turn()
        except StopIteration as end:
            key: bytes | None = end.value
            return key
        except DamagedStore as damage:
            group.applier.report_damage(damage)
            return None
