"""When a replica creates, keeps and drops a snapshot for others. The simulated cluster covers the remaining cases."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from ostraka_server.base.runner import Runner
from ostraka_server.base.values import NO_BALLOT, ReplicaId
from ostraka_server.replica.disk.store import DamagedStore, MemoryFactory, Owner, Store, reader_limit
from ostraka_server.replica.shard.snapshots import size_classes
from ostraka_server.replica.shard.snapshots import source as module
from ostraka_server.replica.shard.snapshots.messages import (
    Chunk,
    OfferSnapshot,
    RequestChunk,
    SnapshotMessage,
    WantSnapshot,
)
from ostraka_server.replica.shard.snapshots.size_classes import SnapshotRunners
from ostraka_server.replica.shard.snapshots.source import KEPT_S, Request, SnapshotSource
from ostraka_server.replica.shard.snapshots.window import CHUNKS_MAX
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.disk import InlineRunner, failing_runner
from tests.server.replica.disk.store.histories import some_delta
from tests.server.replica.shard.script import new_group

WANT = WantSnapshot(NO_BALLOT, 3)
CHUNK_BYTES = 4096


class Source:
    """The snapshot source of a store at slot 3, on a disk with `spare` bytes of free space."""

    def __init__(
        self, clock: VirtualClock, runner: Runner, spare: int = 1 << 30, verifier: Runner | None = None
    ) -> None:
        self.factory, self.spare = MemoryFactory(), spare
        self.store = Store.open(self.factory, Owner("c", "n1", 1))
        self.store.write(some_delta(3))
        self.pins, self.is_exhausted = 0, False
        self._sent: list[SnapshotMessage] = []
        self.applier = new_group().applier
        self.empty_offers = 0
        runners = SnapshotRunners(runner, {"copy": runner, "verification": verifier}.get)
        self.source = SnapshotSource(self.applier, self.factory, runners, clock, self._send, self, self)
        self._running = asyncio.create_task(self.source.run())

    def _send(self, to: ReplicaId, message: SnapshotMessage) -> None:
        if isinstance(message, OfferSnapshot) and message.size == 0:
            self.empty_offers += 1
        else:
            self._sent.append(message)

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

    async def responses_to(self, *requests: Request) -> list[SnapshotMessage]:
        """Deliver these requests, and return the responses other than empty offers."""
        for request in requests:
            self.source.receive(2, request)
            await turns()
        sent, self._sent = self._sent, []
        return sent

    async def end(self) -> None:
        """Stop the source, and raise its exception if it has failed."""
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
    (offered,) = await source.responses_to(WANT)
    assert isinstance(offered, OfferSnapshot)
    assert (offered.slot, source.source.taken, source.pins) == (3, 1, lacking)
    assert offered.size <= source.factory.size
    await source.end()


@virtual_time
async def test_a_pinned_store_is_released_before_its_changes_exhaust_the_disk(clock):
    source = Source(clock, InlineRunner(), spare=0)
    (offered,) = await source.responses_to(WANT)
    source.is_exhausted = True
    assert await source.responses_to(RequestChunk(NO_BALLOT, offered.digest, 0)) == []
    assert source.source.needed_from is None
    await source.end()


@virtual_time
async def test_a_pinned_store_may_keep_twice_as_many_changes_at_each_attempt(clock):
    source = Source(clock, InlineRunner(), spare=0)

    async def is_sent():
        source.factory.wal_size = 0
        (offered,) = await source.responses_to(WANT)
        source.factory.wal_size = 4 * reader_limit.BYTES_MIN
        return bool(await source.responses_to(RequestChunk(NO_BALLOT, offered.digest, 0)))

    assert [await is_sent() for _ in range(3)] == [False, False, True]

    await clock.sleep(KEPT_S + 1)
    assert not await is_sent()
    await source.end()


@pytest.mark.parametrize(("spare", "needed_from"), [(0, None), (1 << 30, 3)], ids=["pinned", "copied"])
@virtual_time
async def test_only_a_pinned_snapshot_is_removed_before_the_store_is_replaced(clock, spare, needed_from):
    source = Source(clock, InlineRunner(), spare)
    await source.responses_to(WANT)
    await source.source.release_store()
    assert source.source.needed_from == needed_from
    await source.end()


@virtual_time
async def test_log_is_retained_from_before_the_snapshot_is_created(clock: VirtualClock) -> None:
    runner = InlineRunner()
    source = Source(clock, runner)
    assert source.source.needed_from is None
    runner.gate.clear()
    assert await source.responses_to(WANT) == []
    assert source.source.needed_from == 0, "otherwise the snapshot would be outdated when it is ready"
    runner.gate.set()
    assert all(isinstance(offered, OfferSnapshot) for offered in await source.responses_to(WANT))
    assert source.source.needed_from == 3
    await source.end()


@virtual_time
async def test_every_request_gets_an_empty_offer_until_the_snapshot_exists(clock):
    runner = InlineRunner()
    source = Source(clock, runner)
    runner.gate.clear()
    await source.responses_to(WANT, WANT, WANT)
    assert source.empty_offers == 3

    runner.gate.set()
    await turns()
    await source.responses_to(WANT)
    assert source.empty_offers == 3
    await source.end()


@virtual_time
async def test_unreadable_copy_is_replaced_without_stopping_the_node(clock: VirtualClock) -> None:
    source = Source(clock, failing_runner(3))
    (offered,) = await source.responses_to(WANT)
    assert isinstance(offered, OfferSnapshot)
    request = RequestChunk(NO_BALLOT, offered.digest, 0)
    assert await source.responses_to(request) == []
    again, chunk = await source.responses_to(WANT, request)
    assert again == offered
    assert isinstance(chunk, Chunk)
    assert source.source.taken == 2
    await source.end()


@virtual_time
async def test_snapshot_is_kept_until_it_has_not_been_requested_for_a_while(clock: VirtualClock) -> None:
    source = Source(clock, InlineRunner())
    for _ in range(3):
        await source.responses_to(WANT)
        await clock.sleep(0.9 * KEPT_S)
        assert (source.source.needed_from, source.source.taken) == (3, 1)
    await clock.sleep(0.2 * KEPT_S)
    assert source.source.needed_from is None
    await source.end()


@virtual_time
async def test_copy_that_is_too_old_for_its_requester_also_expires(clock: VirtualClock) -> None:
    source = Source(clock, InlineRunner())
    assert await source.responses_to(WantSnapshot(NO_BALLOT, 4)) == []
    assert (source.source.taken, source.source.needed_from) == (1, 3)
    await clock.sleep(KEPT_S + 1)
    await turns()
    assert source.source.needed_from is None, "the log may be truncated again"
    await source.end()


@pytest.fixture
def verifier(monkeypatch):
    """A blocked thread for verifications, with limits that make the test's store a large one."""
    monkeypatch.setattr(size_classes, "CLASS_BYTES", (0,))
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK_BYTES)
    runner = InlineRunner()
    runner.gate.clear()
    return runner


async def request_all_chunks(source):
    """Check that every chunk but the last is sent, and return the request for the last one."""
    (offered,) = await source.responses_to(WANT)
    requests = [RequestChunk(NO_BALLOT, offered.digest, offset) for offset in range(0, offered.size, CHUNK_BYTES)]
    chunks = await source.responses_to(*requests)
    assert chunks
    assert [chunk.offset for chunk in chunks] == [request.offset for request in requests[:-1]]
    return requests[-1]


async def finish_verification(verifier):
    verifier.gate.set()
    await turns()


@virtual_time
async def test_only_the_last_chunk_waits_for_the_verification_however_long_it_takes(clock, verifier):
    source = Source(clock, InlineRunner(), verifier=verifier)
    last = await request_all_chunks(source)
    await clock.sleep(10 * KEPT_S)
    assert await source.responses_to(WantSnapshot(NO_BALLOT, 4)) == []
    assert (source.source.taken, source.source.creating_s) == (1, pytest.approx(10 * KEPT_S))

    await finish_verification(verifier)
    assert [chunk.offset for chunk in await source.responses_to()] == [last.offset]
    assert source.source.creating_s == 0
    await source.end()


@virtual_time
async def test_the_last_chunk_of_a_damaged_store_is_never_sent(clock, verifier):
    source = Source(clock, InlineRunner(), verifier=verifier)
    source.store._writer.execute("UPDATE version SET value = x'00'")
    last = await request_all_chunks(source)

    await finish_verification(verifier)
    assert await source.responses_to(last, WANT) == []
    assert not source.applier.has_state
    assert source.source.needed_from is None
    await source.end()


@virtual_time
async def test_a_snapshot_that_could_not_be_verified_is_replaced_and_verified_again(clock, verifier):
    source = Source(clock, InlineRunner(), verifier=verifier)
    verifier.failures = [OSError("too many open files")]
    last = await request_all_chunks(source)
    await finish_verification(verifier)
    assert await source.responses_to(last) == []

    verifier.gate.clear()
    await request_all_chunks(source)
    assert (source.source.taken, source.applier.has_state) == (2, True)
    await source.end()


@virtual_time
async def test_an_earlier_verification_does_not_count_for_the_next_snapshot(clock, verifier):
    source = Source(clock, InlineRunner(), verifier=verifier)
    await request_all_chunks(source)
    await finish_verification(verifier)
    await clock.sleep(2 * KEPT_S)
    assert len(await source.responses_to()) == 1

    verifier.gate.clear()
    await request_all_chunks(source)
    await source.end()


@virtual_time
async def test_a_file_whose_pin_was_released_during_its_verification_is_not_reported_as_damaged(clock, verifier):
    source = Source(clock, InlineRunner(), spare=0, verifier=verifier)
    verifier.failures = [DamagedStore("store", "a checkpoint has changed the file")]
    last = await request_all_chunks(source)
    source.is_exhausted = True
    assert await source.responses_to(last) == []

    await finish_verification(verifier)
    assert await source.responses_to() == []
    assert source.applier.has_state
    await source.end()


@virtual_time
async def test_no_snapshot_is_taken_until_the_file_of_a_failed_one_is_removed(clock, verifier):
    """Both have the same path, and different threads create and remove it."""
    source = Source(clock, InlineRunner(), verifier=verifier)
    verifier.failures = [OSError("too many open files")]
    await request_all_chunks(source)
    remover = source.source._runners.shared = InlineRunner()
    remover.gate.clear()
    await finish_verification(verifier)
    assert await source.responses_to(WANT) == []

    remover.gate.set()
    await turns()
    assert len(await source.responses_to(WANT)) == 1
    await source.end()


@virtual_time
async def test_the_waiting_chunks_are_read_in_one_job(clock, monkeypatch):
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK_BYTES)
    jobs = []
    source = Source(clock, InlineRunner(lambda: jobs.append(None)))
    (offered,) = await source.responses_to(WANT)
    jobs.clear()

    offsets = [0, CHUNK_BYTES, 2 * CHUNK_BYTES]
    for offset in offsets:
        source.source.receive(2, RequestChunk(NO_BALLOT, offered.digest, offset))
    await turns()
    assert [chunk.offset for chunk in await source.responses_to()] == offsets
    assert len(jobs) == 1
    await source.end()


@pytest.mark.parametrize("count", [0, 1, 2, CHUNKS_MAX, CHUNKS_MAX + 1, 2 * CHUNKS_MAX + 1])
@virtual_time
async def test_exactly_the_valid_requests_of_a_burst_get_their_responses_in_order(clock, monkeypatch, count):
    monkeypatch.setattr(module, "CHUNK_BYTES", 100)
    source = Source(clock, InlineRunner())
    (offered,) = await source.responses_to(WANT)

    valid = [RequestChunk(NO_BALLOT, offered.digest, 100 * number) for number in range(count)]
    invalid = [RequestChunk(NO_BALLOT, b"another snapshot", 0), RequestChunk(NO_BALLOT, offered.digest, offered.size)]
    for request in *valid, *invalid, WANT, *valid[:1]:
        source.source.receive(2, request)
    await clock.sleep(0.1)

    responses = [each.offset if isinstance(each, Chunk) else each for each in await source.responses_to()]
    offsets = [request.offset for request in valid]
    assert responses == [*offsets, offered, *offsets[:1]]
    await source.end()
