"""How a replica asks for a snapshot, and what it makes of offers and chunks that no honest node sends.

The rest is seen in the simulated cluster.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from logging import WARNING

import pytest

from ostraka_server.disk.store import Image, MemoryFactory, Owner
from ostraka_server.shard.snapshots.messages import (
    Chunk,
    OfferSnapshot,
    RequestChunk,
    SnapshotMessage,
    WantSnapshot,
)
from ostraka_server.shard.snapshots.sink import (
    MESSAGES_MAX,
    REQUEST_INTERVAL_S,
    REQUESTS_PER_SOURCE,
    STALLED_S,
    SnapshotSink,
    Sources,
)
from ostraka_server.values import NO_BALLOT, ReplicaId
from tests.client.virtual_time import VirtualClock, virtual_time
from tests.shard.receiving import FailingRunner, InlineRunner, answers, with_room
from tests.shard.script import new_group


def offer(data: bytes, size: int) -> OfferSnapshot:
    return OfferSnapshot(NO_BALLOT, 9, size, sha256(data).digest())


@virtual_time
async def test_an_offer_of_nothing_is_no_offer(clock: VirtualClock) -> None:
    assert await answers(clock, offer(b"", 0)) == []


@virtual_time
async def test_what_is_not_a_database_is_not_installed(clock: VirtualClock) -> None:
    data = b"no database" * 100
    digest = sha256(data).digest()
    chunk = Chunk(NO_BALLOT, digest, 0, data)
    assert await answers(clock, offer(data, len(data)), chunk) == [RequestChunk(NO_BALLOT, digest, 0)]


def test_other_bytes_than_were_offered_are_refused(caplog: pytest.LogCaptureFixture) -> None:
    offered = offer(b"offered" * 100, 700)

    @virtual_time
    async def receive(clock: VirtualClock) -> None:
        said = await answers(clock, offered, Chunk(NO_BALLOT, offered.digest, 0, b"another" * 100))
        assert said == [RequestChunk(NO_BALLOT, offered.digest, 0)]

    receive()
    assert [record.message for record in caplog.records if record.levelno == WARNING] == [
        "received snapshot rejected: if this repeats, check the network and both nodes' disks"
    ]


@virtual_time
async def test_chunks_that_were_not_asked_for_change_nothing(clock: VirtualClock) -> None:
    data = b"no database" * 100
    digest = sha256(data).digest()
    asked = RequestChunk(NO_BALLOT, digest, 0)
    strange = [
        Chunk(NO_BALLOT, digest, 5, data),
        Chunk(NO_BALLOT, b"another", 0, data),
        Chunk(NO_BALLOT, digest, 0, b""),
        Chunk(NO_BALLOT, digest, 0, data + b"more"),
    ]
    assert await answers(clock, *strange, offer(data, len(data)), *strange) == [asked]


@virtual_time
async def test_a_disk_that_does_not_take_a_chunk_costs_the_transfer_and_not_the_node(clock: VirtualClock) -> None:
    data = b"no database" * 100
    chunk = Chunk(NO_BALLOT, sha256(data).digest(), 0, data)
    said = await answers(clock, offer(data, 5000), chunk, chunk, offer(data, 5000), runner=FailingRunner(2))
    assert said == [RequestChunk(NO_BALLOT, chunk.digest, 0)] * 2


def test_what_would_take_of_the_disks_reserve_is_not_begun_and_told_once(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def receive(clock: VirtualClock) -> None:
        small, large = offer(b"small", 999), offer(b"large", 1000)
        said = await answers(clock, large, large, small, space=with_room(clock, 999))
        assert said == [RequestChunk(NO_BALLOT, small.digest, 0)]

    receive()
    assert [record.message for record in caplog.records if record.levelno == WARNING] == [
        "snapshot not received: check this node's disk"
    ]


async def _never(image: Image, slot: int) -> bool:
    raise AssertionError("nothing is offered")


@virtual_time
async def test_a_replica_without_its_store_goes_on_asking_whatever_else_arrives(clock: VirtualClock) -> None:
    group, owner = new_group(), Owner("c", "n1", 1)
    asked: list[tuple[ReplicaId, SnapshotMessage]] = []

    def send(to: ReplicaId, message: SnapshotMessage) -> None:
        asked.append((to, message))

    sink = SnapshotSink(group, MemoryFactory(), owner, InlineRunner(), clock, send, _never, with_room(clock, 0))
    sink.request_snapshot()
    assert asked == [], "its store is sound"
    group.applier.lose()
    sink.request_snapshot()
    for _ in range(MESSAGES_MAX + 1):
        sink.receive(2, Chunk(NO_BALLOT, b"", 0, b""))  # nobody takes them in: a chunk is being written, say
    await clock.sleep(2.5 * REQUEST_INTERVAL_S)
    assert [to for to, _ in asked] == [2, 3, 2]
    assert {message for _, message in asked} == {WantSnapshot(NO_BALLOT, 0)}
    group.applier.lost = False
    await clock.sleep(2 * REQUEST_INTERVAL_S)
    assert len(asked) == 3


@virtual_time
async def test_a_transfer_that_has_ceased_gives_its_room_back_once_it_is_not_needed(clock):
    space, owner = with_room(clock, 1000), Owner("c", "n1", 1)
    sink = SnapshotSink(new_group(), MemoryFactory(), owner, InlineRunner(), clock, lambda *_: None, _never, space)
    running = asyncio.gather(sink.run(), space.run())
    sink.receive(2, offer(b"", 600))
    await clock.sleep(10 * STALLED_S)
    assert not space.has_room(600)
    sink._group.replica.install(offer(b"", 600).slot, sink._group.replica.configuration, clock.now())
    await clock.sleep(2 * STALLED_S)
    assert space.has_room(1000)
    running.cancel()


@virtual_time
async def test_another_replica_with_a_store_is_asked_if_the_leader_never_offers(clock):
    group, owner, asked = new_group(), Owner("c", "n1", 1), []
    group.applier.lose()
    sink = SnapshotSink(
        group,
        MemoryFactory(),
        owner,
        InlineRunner(),
        clock,
        lambda to, message: asked.append(to),
        _never,
        with_room(clock, 0),
        sources=lambda: Sources(leader=3, with_store=(2, 3)),
    )
    sink.request_snapshot()
    await clock.sleep((REQUESTS_PER_SOURCE + 0.5) * REQUEST_INTERVAL_S)
    assert asked == [3] * REQUESTS_PER_SOURCE + [2]
