"""A feed against a scripted source, which holds each request until the test responds to it."""

import asyncio

import pytest

from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.feed.feed import Feed
from ostraka._util.background import Background
from ostraka.errors import Compacted, ServerFault
from ostraka.v1.common_pb2 import KeyValue, ResponseHeader
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeResponse
from ostraka.v1.watch_pb2 import ChangesResponse, Event, WatchRequest
from tests.rigs.clocks import VirtualClock, turns, virtual_time

HEADER = ResponseHeader(cluster=7)


def at(**revisions: int) -> Cursor:
    """Return a position of the keys from "a" to "z". Each argument names the first key of a part."""
    return Cursor(tuple(key.encode() for key in revisions), tuple(revisions.values()), b"z")


class Script:
    """The source of a feed of the keys from "a" to "z"."""

    def __init__(self, clock: VirtualClock, after: Cursor, *, shard_starts: tuple[bytes, ...] = (), **options) -> None:
        self.feed = Feed(
            WatchRequest(key=b"a", range_end=b"z", after=after.wire(), **options), self, Background(), clock
        )
        self._shard_starts = shard_starts
        self._held: dict[bytes, tuple[Command, asyncio.Future[Reply]]] = {}

    async def call(self, command: Command) -> Reply:
        request = command.changes
        end = next((key for key in self._shard_starts if request.key < key < request.range_end), b"")
        return Reply(changes=ChangesResponse(header=HEADER, through=request.after, end=end))

    async def follow(self, command: Command) -> Reply:
        key = command.changes.key or command.range.key
        assert key not in self._held or self._held[key][1].done(), "a part has two requests in flight"
        self._held[key] = command, (future := asyncio.get_running_loop().create_future())
        return await future

    async def requests(self) -> list[str]:
        """Describe the requests that are in flight."""
        await turns()
        held = (command.changes for command, future in self._held.values() if not future.done())
        return sorted(
            f"{each.key.decode()}-{each.range_end.decode()} after {each.after}"
            + (f" from {each.from_key.decode()}" if each.from_key else "")
            + (f" until {each.until}" if each.until else "")
            for each in held
        )

    async def resolve(self, key: str, outcome: Reply | Exception) -> None:
        await turns()
        future = self._held[key.encode()][1]
        future.set_exception(outcome) if isinstance(outcome, Exception) else future.set_result(outcome)
        await turns()

    async def respond(self, key: str, through: int, events: str = "", header=HEADER, **fields) -> None:
        """Respond to a part's request. An event is written as its key and its revision, such as "b6"."""
        kvs = [KeyValue(key=each[:1].encode(), mod_revision=int(each[1:])) for each in events.split()]
        response = ChangesResponse(header=header, events=[Event(kv=kv) for kv in kvs], through=through, **fields)
        await self.resolve(key, Reply(changes=response))

    def take(self) -> list[tuple[str, int, str]]:
        """Take the batches, and return the keys, the revision and the events of each."""
        return [
            (
                f"{batch.start.decode()}-{batch.end.decode()}",
                batch.through,
                " ".join(f"{event.kv.key.decode()}{event.kv.mod_revision}" for event in batch.events),
            )
            for batch in self.feed.take()
        ]


async def started(clock: VirtualClock, after: Cursor, **options) -> Script:
    script = Script(clock, after, **options)
    await script.feed.start()
    return script


@virtual_time
async def test_a_position_from_before_splits_starts_one_part_for_each_shard(clock: VirtualClock) -> None:
    script = Script(clock, at(a=5), shard_starts=(b"g", b"p"))
    assert await script.feed.start() == at(a=5, g=5, p=5)._replace(cluster=7)
    assert await script.requests() == ["a-g after 5", "g-p after 5", "p-z after 5"]


@virtual_time
async def test_a_part_sends_no_request_until_its_events_are_taken(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5, m=5))
    await script.respond("a", 6, "b6")
    await script.respond("m", 7)
    await script.respond("m", 8)
    assert await script.requests() == ["m-z after 8"]
    assert script.take() == [("a-m", 6, "b6"), ("m-z", 8, "")]
    assert await script.requests() == ["a-m after 6", "m-z after 8"]


@virtual_time
async def test_the_fragments_of_a_revision_form_one_batch(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 8, "b9", next_key=b"c")
    await script.respond("a", 8, "c9", next_key=b"d")
    assert (script.take(), await script.requests()) == ([], ["a-z after 8 from d"])
    await script.respond("a", 10, "d9 b10")
    assert script.take() == [("a-z", 10, "b9 c9 d9 b10")]


@virtual_time
async def test_both_halves_read_a_fragmented_revision_again_after_a_split(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 8, "b9 n9", next_key=b"p")
    await script.respond("a", 12, "b12", end=b"m")
    assert script.take() == [("a-m", 5, "")]
    assert await script.requests() == ["a-m after 5", "m-z after 5"]


@virtual_time
async def test_a_split_keeps_the_progress_of_the_upper_half_that_was_not_taken(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 8)
    await script.respond("a", 12, "b12", end=b"m")
    assert script.take() == [("a-m", 12, "b12"), ("m-z", 8, "")]
    assert await script.requests() == ["a-m after 12", "m-z after 8"]


@virtual_time
async def test_a_feed_ends_when_each_part_has_reached_its_own_end(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5), until=at(a=5, g=9, p=7).wire())
    assert await script.requests() == ["g-p after 5 until 9", "p-z after 5 until 7"]
    await script.respond("p", 7)
    await script.respond("g", 8, "h8")
    assert script.take() == [("p-z", 7, ""), ("g-p", 8, "h8")]
    await script.respond("g", 9, "h9")
    assert not script.feed.has_ended
    assert script.take() == [("g-p", 9, "h9")]
    await script.feed.wait()
    assert (script.feed.has_ended, await script.requests()) == (True, [])


@virtual_time
async def test_an_error_stops_all_parts_and_is_raised_after_the_queued_batches(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5, g=5, p=5))
    await script.respond("a", 6, "b6")
    await script.resolve("g", Compacted("as scripted"))
    assert script.take() == [("a-g", 6, "b6")]
    assert (script.feed.has_ended, await script.requests()) == (False, [])
    for _ in range(2):
        await script.feed.wait()
        with pytest.raises(Compacted, match="as scripted"):
            script.take()


@virtual_time
async def test_the_events_of_another_cluster_are_not_delivered(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 6, "b6", header=ResponseHeader(cluster=8))
    with pytest.raises(Compacted, match="another cluster"):
        script.take()


@virtual_time
async def test_hurry_replaces_a_waiting_request_once_and_then_returns_to_waiting(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await turns()
    script.feed.hurry(at(a=8))
    await turns()
    script.feed.hurry(at(a=9))
    assert await script.requests() == ["a-z after 5 until 8"]
    await script.respond("a", 8)
    await script.respond("a", 9)
    script.feed.hurry(at(a=7))
    assert (script.take(), await script.requests()) == ([("a-z", 9, "")], ["a-z after 9"])


@virtual_time
async def test_hurry_follows_a_split_that_the_feed_has_not_seen_in_the_middle_of_a_revision(clock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 5, "b6 n6", next_key=b"p")
    script.feed.hurry(at(a=8, m=20))
    assert (script.take(), await script.requests()) == ([], ["a-m after 5 until 8", "m-z after 5 until 20"])


@virtual_time
async def test_hurry_keeps_a_batch_that_was_not_taken_ahead_of_later_ones(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.respond("a", 6, "b6 n6")
    script.feed.hurry(at(a=8, m=20))
    assert await script.requests() == ["m-z after 6 until 20"]
    await script.respond("m", 20, "n20")
    assert script.take() == [("a-z", 6, "b6 n6"), ("m-z", 20, "n20")]
    assert await script.requests() == ["a-m after 6 until 8", "m-z after 20"]


@virtual_time
async def test_a_goal_from_before_a_split_applies_to_both_halves(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    script.feed.hurry(at(a=8))
    await script.respond("a", 8, end=b"m")
    assert await script.requests() == ["a-m after 8", "m-z after 5 until 8"]


@virtual_time
async def test_the_changes_are_requested_only_after_the_initial_state_was_taken(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5), initial=True)
    await script.resolve("a", Reply(range=RangeResponse(header=HEADER, kvs=[KeyValue(key=b"b")], more=True)))
    assert [page.is_last for page in script.feed.take()] == [False]
    await script.resolve("b\0", Reply(range=RangeResponse(header=HEADER, kvs=[KeyValue(key=b"c")])))
    assert await script.requests() == []
    assert [page.is_last for page in script.feed.take()] == [True]
    assert await script.requests() == ["a-z after 5"]


@virtual_time
async def test_an_empty_page_that_is_not_the_last_is_a_server_fault(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5), initial=True)
    await script.resolve("a", Reply(range=RangeResponse(header=HEADER, more=True)))
    with pytest.raises(ServerFault, match="empty page"):
        script.feed.take()


@virtual_time
async def test_a_wait_ends_at_its_time_or_when_the_feed_is_closed(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5))
    await script.feed.wait(3.0)
    assert clock.now() == 3.0
    clock.call_at(100.0, script.feed.close)
    await script.feed.wait()
    assert (clock.now(), script.feed.has_ended, await script.requests()) == (100.0, True, [])


@virtual_time
async def test_a_watch_after_a_snapshot_skips_what_its_late_keys_have(clock: VirtualClock) -> None:
    script = await started(clock, at(a=5).with_late([(b"c", b"d", 7)]))
    assert await script.requests() == ["a-z after 5"]
    await script.respond("a", 8, "b6 c7 b8 c8")
    assert script.take() == [("a-z", 8, "b6 b8 c8")]


@virtual_time
async def test_a_watch_until_a_snapshot_ends_exactly_there(clock: VirtualClock) -> None:
    until = at(a=6).with_late([(b"c", b"d", 8)])
    script = await started(clock, at(a=5), until=until.wire())
    assert await script.requests() == ["a-z after 5 until 8"]
    await script.respond("a", 8, "b6 b7 c8")

    (batch,) = script.feed.take()
    assert [event.kv.mod_revision for event in batch.events] == [6, 8]
    assert at(a=5).advanced(batch.start, batch.end, batch.through, batch.late) == until
    assert script.feed.has_ended
