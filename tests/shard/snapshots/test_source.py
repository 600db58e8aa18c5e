"""When a replica makes a snapshot for others, and when it does without. The rest is seen in the simulated cluster."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress

from ostraka_server.disk.store import MemoryFactory, Owner, Store
from ostraka_server.runner import Runner
from ostraka_server.shard.snapshots.messages import (
    Chunk,
    OfferSnapshot,
    RequestChunk,
    SnapshotMessage,
    WantSnapshot,
)
from ostraka_server.shard.snapshots.source import KEPT_S, Request, SnapshotSource
from ostraka_server.values import NO_BALLOT, ReplicaId
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.disk.store.histories import some_delta
from tests.shard.receiving import FailingRunner, InlineRunner
from tests.shard.script import new_group
from tests.shard.turner import HeldRunner

WANT = WantSnapshot(NO_BALLOT, 3)


class Source:
    """Of a store at slot 3, on a disk with so many bytes to spare."""

    def __init__(self, clock: VirtualClock, runner: Runner, spare: int = 1 << 30) -> None:
        self.factory, self.spare = MemoryFactory(), spare
        self.store = Store.open(self.factory, Owner("c", "n1", 1))
        self.store.write(some_delta(3))
        self.pins, self.is_exhausted = 0, False
        self._said: list[SnapshotMessage] = []
        self.source = SnapshotSource(new_group().applier, self.factory, runner, clock, self._send, self, self)
        self._running = asyncio.create_task(self.source.run())

    def _send(self, to: ReplicaId, message: SnapshotMessage) -> None:
        self._said.append(message)

    async def flush_through(self, slot):
        return True

    async def pin(self):
        self.pins += 1
        return self.store.pin()

    def must_reclaim(self, size):
        return self.is_exhausted

    def has_room(self, size: int) -> bool:
        return size <= self.spare

    def set_aside(self, size):
        return nullcontext()

    async def answers(self, *orders: Request) -> list[SnapshotMessage]:
        """What it says to these."""
        for order in orders:
            self.source.receive(2, order)
            await turns()
        said, self._said = self._said, []
        return said

    async def end(self) -> None:
        """Raises what it ended with."""
        self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running


@virtual_time
async def test_a_store_is_pinned_if_its_copy_would_use_the_reserve(clock):
    await check_pins(clock, lacking=0)
    await check_pins(clock, lacking=1)


async def check_pins(clock, lacking):
    source = Source(clock, InlineRunner())
    source.spare = source.factory.size - lacking
    (offered,) = await source.answers(WANT)
    assert isinstance(offered, OfferSnapshot)
    assert (offered.slot, source.source.taken, source.pins) == (3, 1, lacking)
    assert offered.size <= source.factory.size
    await source.end()


@virtual_time
async def test_a_pinned_store_is_released_before_its_changes_exhaust_the_disk(clock):
    source = Source(clock, InlineRunner(), spare=0)
    (offered,) = await source.answers(WANT)
    source.is_exhausted = True
    assert await source.answers(RequestChunk(NO_BALLOT, offered.digest, 0)) == []
    assert source.source.needed_from is None
    await source.end()


@virtual_time
async def test_the_log_keeps_what_follows_on_a_snapshot_from_before_it_is_made(clock: VirtualClock) -> None:
    runner = HeldRunner([])
    source = Source(clock, runner)
    assert source.source.needed_from is None
    runner.gate.clear()
    assert await source.answers(WANT) == []
    assert source.source.needed_from == 0, "else it would be of no use by the time that it is made"
    runner.gate.set()
    assert all(isinstance(offered, OfferSnapshot) for offered in await source.answers(WANT))
    assert source.source.needed_from == 3
    await source.end()


@virtual_time
async def test_a_copy_that_cannot_be_read_costs_the_copy_and_not_the_node(clock: VirtualClock) -> None:
    source = Source(clock, FailingRunner(2))
    (offered,) = await source.answers(WANT)
    assert isinstance(offered, OfferSnapshot)
    request = RequestChunk(NO_BALLOT, offered.digest, 0)
    assert await source.answers(request) == []
    again, chunk = await source.answers(WANT, request)
    assert again == offered
    assert isinstance(chunk, Chunk)
    assert source.source.taken == 2
    await source.end()


@virtual_time
async def test_a_snapshot_is_kept_until_nobody_has_asked_for_it_for_a_while(clock: VirtualClock) -> None:
    source = Source(clock, InlineRunner())
    for _ in range(3):
        await source.answers(WANT)
        await clock.sleep(0.9 * KEPT_S)
        assert (source.source.needed_from, source.source.taken) == (3, 1)
    await clock.sleep(0.2 * KEPT_S)
    assert source.source.needed_from is None
    await source.end()


@virtual_time
async def test_a_copy_that_is_too_old_for_who_asked_is_removed_like_any_other(clock: VirtualClock) -> None:
    source = Source(clock, InlineRunner())
    assert await source.answers(WantSnapshot(NO_BALLOT, 4)) == []
    assert (source.source.taken, source.source.needed_from) == (1, 3)
    await clock.sleep(KEPT_S + 1)
    await turns()
    assert source.source.needed_from is None, "the log may be cut"
    await source.end()
