"""How a replica requests a snapshot, and how it handles invalid offers and chunks.

The simulated cluster covers the remaining cases.
"""

import asyncio
from hashlib import sha256
from logging import WARNING
from math import inf

import pytest

from ostraka_server.base.values import NO_BALLOT, ReplicaId
from ostraka_server.replica.disk.store import Image, MemoryFactory, Owner, Store, take
from ostraka_server.replica.shard.snapshots.copy_queue import COPIES_MAX, TURN_S, CopyQueue
from ostraka_server.replica.shard.snapshots.messages import (
    Chunk,
    OfferSnapshot,
    RequestChunk,
    SnapshotMessage,
    WantSnapshot,
)
from ostraka_server.replica.shard.snapshots.sink import (
    MESSAGES_MAX,
    REQUEST_INTERVAL_S,
    STALLED_S,
    SnapshotSink,
)
from ostraka_server.replica.shard.snapshots.source_choice import FIRST_RESPONSE_S, Sources
from ostraka_server.replica.shard.store_state import StoreState
from ostraka_server.rules.epochs import Configuration
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.node.disk import failing_runner
from tests.server.replica.disk.store.histories import some_delta
from tests.server.replica.shard.script import new_group
from tests.server.replica.shard.snapshot_sink import inline_runners, reserve_with_spare, sink_responses


def offer(data: bytes, size: int) -> OfferSnapshot:
    return OfferSnapshot(NO_BALLOT, 9, size, sha256(data).digest())


@virtual_time
async def test_empty_offer_is_ignored(clock: VirtualClock) -> None:
    assert await sink_responses(clock, offer(b"", 0)) == []


@virtual_time
async def test_snapshot_that_is_not_a_database_is_not_installed(clock: VirtualClock) -> None:
    data = b"no database" * 100
    digest = sha256(data).digest()
    chunk = Chunk(NO_BALLOT, digest, 0, data)
    assert await sink_responses(clock, offer(data, len(data)), chunk) == [RequestChunk(NO_BALLOT, digest, 0)]


def test_snapshot_that_does_not_match_its_digest_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    offered = offer(b"offered" * 100, 700)

    @virtual_time
    async def receive(clock: VirtualClock) -> None:
        sent = await sink_responses(clock, offered, Chunk(NO_BALLOT, offered.digest, 0, b"another" * 100))
        assert sent == [RequestChunk(NO_BALLOT, offered.digest, 0)]

    receive()
    assert [record.message for record in caplog.records if record.levelno == WARNING] == [
        "received snapshot rejected: if this repeats, check the network and both nodes' disks"
    ]


@virtual_time
async def test_unrequested_chunks_are_ignored(clock: VirtualClock) -> None:
    data = b"no database" * 100
    digest = sha256(data).digest()
    requested = RequestChunk(NO_BALLOT, digest, 0)
    unexpected = [
        Chunk(NO_BALLOT, digest, 5, data),
        Chunk(NO_BALLOT, b"another", 0, data),
        Chunk(NO_BALLOT, digest, 0, b""),
        Chunk(NO_BALLOT, digest, 0, data + b"more"),
    ]
    assert await sink_responses(clock, *unexpected, offer(data, len(data)), *unexpected) == [requested]


@virtual_time
async def test_failed_chunk_write_ends_the_transfer_but_not_the_node(clock: VirtualClock) -> None:
    data = b"no database" * 100
    chunk = Chunk(NO_BALLOT, sha256(data).digest(), 0, data)
    sent = await sink_responses(clock, offer(data, 5000), chunk, chunk, offer(data, 5000), runner=failing_runner(2))
    assert sent == [RequestChunk(NO_BALLOT, chunk.digest, 0)] * 2


def test_snapshot_that_would_use_the_disk_reserve_is_declined_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def receive(clock: VirtualClock) -> None:
        small, large = offer(b"small", 999), offer(b"large", 1000)
        sent = await sink_responses(clock, large, large, small, space=reserve_with_spare(clock, 999))
        assert sent == [RequestChunk(NO_BALLOT, small.digest, 0)]

    receive()
    assert [record.message for record in caplog.records if record.levelno == WARNING] == [
        "snapshot not received: check this node's disk"
    ]


async def _never(image: Image, slot: int) -> bool:
    raise AssertionError("nothing is offered")


@virtual_time
async def test_replica_without_a_store_keeps_requesting_despite_a_full_queue(clock: VirtualClock) -> None:
    group, owner = new_group(), Owner("c", "n1", 1)
    requested: list[tuple[ReplicaId, SnapshotMessage]] = []

    def send(to: ReplicaId, message: SnapshotMessage) -> None:
        requested.append((to, message))

    sink = SnapshotSink(
        group, MemoryFactory(), owner, inline_runners(), clock, send, _never, reserve_with_spare(clock, 0)
    )
    sink.request_snapshot()
    assert requested == [], "its store is intact"
    group.applier.lose()
    sink.request_snapshot()
    for _ in range(MESSAGES_MAX + 1):
        # Nothing consumes these messages, as happens while a chunk is being written.
        sink.receive(2, Chunk(NO_BALLOT, b"", 0, b""))
    await clock.sleep(2.5 * REQUEST_INTERVAL_S)
    assert [to for to, _ in requested] == [2, 3, 2]
    assert {message for _, message in requested} == {WantSnapshot(NO_BALLOT, 0)}
    group.applier._enter(StoreState.USABLE)
    await clock.sleep(2 * REQUEST_INTERVAL_S)
    assert len(requested) == 3


@virtual_time
async def test_stalled_transfer_releases_its_disk_space_once_it_is_not_needed(clock):
    space, owner = reserve_with_spare(clock, 1000), Owner("c", "n1", 1)
    sink = SnapshotSink(new_group(), MemoryFactory(), owner, inline_runners(), clock, lambda *_: None, _never, space)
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
    group, owner, requested = new_group(), Owner("c", "n1", 1), []
    group.applier.lose()
    sink = SnapshotSink(
        group,
        MemoryFactory(),
        owner,
        inline_runners(),
        clock,
        lambda to, message: requested.append(to),
        _never,
        reserve_with_spare(clock, 0),
        sources=lambda: Sources(leader=3, with_store=(2, 3)),
    )
    sink.request_snapshot()
    await clock.sleep(FIRST_RESPONSE_S + REQUEST_INTERVAL_S / 2)
    assert requested == [3] * int(FIRST_RESPONSE_S / REQUEST_INTERVAL_S) + [2]


@virtual_time
async def test_a_learner_that_installs_keeps_asking_without_its_turn_so_that_the_sender_keeps_the_log(clock):
    theirs = MemoryFactory()
    Store.open(theirs, Owner("c", "n2", 1)).write(some_delta(3))
    slot, digest, image = take(theirs)

    group, copies, sent, installed = new_group(), CopyQueue(inf, clock), [], asyncio.Future()
    group.configure(Configuration(2, {2: "n2"}, 1))
    group.applier.lose()
    sink = SnapshotSink(
        group,
        MemoryFactory(),
        Owner("c", "n1", 1),
        inline_runners(),
        clock,
        lambda to, message: sent.append(message),
        lambda image, slot: installed,
        reserve_with_spare(clock, 1 << 30),
        copies=copies,
        sources=lambda: Sources(leader=2),
    )
    running = asyncio.create_task(sink.run())
    sink.receive(2, OfferSnapshot(group.replica.ballot, slot, image.size, digest))
    sink.receive(2, Chunk(group.replica.ballot, digest, 0, image.read(0, image.size)))
    await clock.sleep(REQUEST_INTERVAL_S / 2)
    others = [lambda: None for _ in range(COPIES_MAX)]
    assert [copies.request_turn(each) for each in others] == [True] * (COPIES_MAX - 1) + [False]

    await clock.sleep(TURN_S + REQUEST_INTERVAL_S)
    assert copies._active == others
    sent.clear()
    await clock.sleep(3 * REQUEST_INTERVAL_S)
    assert [type(message) for message in sent] == [WantSnapshot] * 3

    installed.set_result(False)
    sent.clear()
    await clock.sleep(3 * REQUEST_INTERVAL_S)
    assert sent == []
    running.cancel()
