"""The splitter: which shards it splits, at which keys, and its errors when a split is impossible."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.base.config import Split
from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SHARDS_MAX, Shard, ShardDescriptor
from ostraka_server.services.cluster.middle_key import Search
from ostraka_server.services.cluster.split_policy import AUTOMATIC_SHARDS_MAX, DIVIDED_S
from ostraka_server.services.cluster.split_tasks import SEARCH_SLICE_STEPS
from ostraka_server.services.cluster.splitter import CHECK_INTERVAL_S, IN_PROGRESS, Splitter
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.split_preparation import KEPT_S
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.base import CONFIG
from tests.rigs.node.stepped import SteppedNode
from tests.server.rules.machine.commands import delete, get, put


@dataclass
class Hosted:
    """The part of a `HostedGroup` that the splitter uses."""

    node: SteppedNode
    group: Group
    store_bytes: int = 0
    present_bytes: int = 0
    has_room: bool = True
    history_bytes: int = 0
    load: SimpleNamespace = field(
        default_factory=lambda: SimpleNamespace(writes_per_s=0, reads_per_s=0, measure=lambda: None)
    )
    reclaimer: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(is_done=True, has_foreign_keys=False))
    store: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(rows=0))
    has_own_store: bool = True
    flushes: bool = True

    @property
    def flusher(self) -> Hosted:
        return self

    def hurry(self) -> None:
        if self.flushes:
            self.node.flush(self.group.id)


class Preparation:
    """A `SplitPreparation` for a single node with few leases."""

    async def voters_without_room(self, hosted: Hosted, key: bytes) -> list[str]:
        return [] if hosted.has_room else ["n1"]

    make_room = voters_without_room

    async def prepare(self, hosted: Hosted, key: bytes) -> bool:
        return False

    def release(self, hosted: Hosted) -> None: ...


class Splitting:
    """A splitter that runs on a single node with the settings in `config`."""

    def __init__(self, clock: VirtualClock, *keys: bytes, **config: Any) -> None:
        """Create the node, and put `keys`."""
        self.clock = clock
        self.node = SteppedNode(clock)
        for key in keys:
            self.node.submit(put(key))
        self.hosted = dict[int, Hosted]()
        for group in self.node.groups.values():
            self.host(group)
        self.node.on_split = self.host
        self.has_numbers = True
        """Whether a number is allotted for the next shard."""
        hosted = cast("dict[int, HostedGroup]", self.hosted)
        self.splitter = Splitter(
            replace(CONFIG, **config),
            hosted,
            self.node.local.table,
            Preparation(),
            lambda group: self._next_number,
            clock,
        )
        self._run = asyncio.create_task(self.splitter.run())

    def host(self, group: Group) -> None:
        self.hosted[group.id] = Hosted(self.node, group)

    @property
    def _next_number(self) -> int:
        return max(self.hosted) + 1 if self.has_numbers else 0

    @property
    def starts(self) -> list[bytes]:
        """The first key of each shard."""
        return [shard.start for shard in self.node.local.table.layout.shards]

    def add_remote_shards(self, total: int) -> None:
        """Add shards of other nodes after the key "z", so that the cluster has `total` shards."""
        others = (Shard(200 + number, 200 + number, b"z%03d" % number, b"") for number in range(1, total))
        self.node.local.table.update(*map(ShardDescriptor, others))

    async def load(self, seconds: float, command: Callable[[int], Command]) -> None:
        """Send 80 requests per second, and report that rate for the first shard."""
        self.hosted[1].load.writes_per_s = 80
        for number in range(int(80 * seconds)):
            self.node.submit(command(number))
            if number % 80 == 79:
                self.node.flush(1)
                await self.clock.sleep(1.0)

    async def split(self, group: int, at: bytes | None = None, within_s: float = 1.0) -> Reply | bytes:
        await turns()
        return await as_reply(self.splitter.split(group, at, self.clock.now() + within_s))

    async def rejected(self, group: int, at: bytes | None = None) -> tuple[Reason.ValueType, str]:
        reply = await self.split(group, at)
        assert isinstance(reply, Reply)
        assert reply.error.detail.surely_not_done
        return reply.error.detail.reason, reply.error.message


@virtual_time
async def test_shard_is_split_at_the_requested_key(clock: VirtualClock) -> None:
    splitting = Splitting(clock)
    assert await splitting.split(1, b"m") == b"m"
    assert await splitting.split(2, b"t") == b"t"
    assert splitting.starts == [b"", b"m", b"t"]


@virtual_time
async def test_a_split_that_is_proposed_behind_a_pin_is_rejected(clock: VirtualClock) -> None:
    splitting = Splitting(clock)
    proposer = splitting.node.groups[1].proposer
    split = proposer.split

    def pin_and_split(number: int, at: bytes) -> bool:
        splitting.node.submit(Command(pin={"key": b"\0"}))
        return split(number, at)

    with patch.object(proposer, "split", pin_and_split):
        reason, message = await splitting.rejected(1, b"m")
    assert (reason, splitting.starts) == (Reason.INVALID, [b""]) and "pinned" in message


@virtual_time
async def test_split_at_an_existing_boundary_is_a_no_op(clock: VirtualClock) -> None:
    splitting = Splitting(clock)
    await splitting.split(1, b"m")
    assert await splitting.split(2, b"m") == b"m"
    assert splitting.starts == [b"", b"m"]


@virtual_time
async def test_key_that_has_moved_to_another_shard_is_rejected_as_wrong_shard(clock: VirtualClock) -> None:
    splitting = Splitting(clock)
    await splitting.split(1, b"m")
    assert await splitting.rejected(1, b"t") == (
        Reason.WRONG_SHARD,
        "shard 1 no longer contains the key b't': try again",
    )
    assert (await splitting.rejected(2, b"a"))[0] == Reason.WRONG_SHARD


@pytest.mark.scaled
@pytest.mark.parametrize("count", [2, 3, 10, 11, 19, 20, 21, 30, 31, 99, 100])
def test_split_without_a_key_chooses_one_near_the_middle(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ostraka_server.services.cluster.middle_key.COUNT_STEP_ROWS", 10)

    @virtual_time
    async def check(clock: VirtualClock) -> None:
        keys = [b"%03d" % number for number in range(count)]
        splitting = Splitting(clock, *keys, b"x", b"y", b"z")
        await splitting.split(1, b"x")
        at = await splitting.split(1)
        assert isinstance(at, bytes)
        assert count / 3 <= keys.index(at) <= count * 2 / 3

    check()


@virtual_time
async def test_shard_with_fewer_than_two_keys_has_no_middle(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"b", b"z")
    await splitting.split(1, b"b")
    splitting.node.submit(delete(b"z"))
    for shard in (1, 2):
        reason, message = await splitting.rejected(shard)
        assert (reason, message) == (Reason.INVALID, f"shard {shard} has too few keys to be split in the middle")
    splitting.node.submit(put(b"c"))
    assert await splitting.split(2) == b"c"


@virtual_time
async def test_splits_of_one_shard_wait_for_each_other(clock: VirtualClock) -> None:
    splitting = Splitting(clock, *(b"%d" % number for number in range(8)))
    splitting.has_numbers = False
    attempts = [asyncio.create_task(splitting.split(1, at)) for at in (None, None, b"7")]
    await clock.sleep(0.5)
    assert not any(attempt.done() for attempt in attempts)
    splitting.has_numbers = True
    first, second, third = await asyncio.gather(*attempts)
    assert (first, second) == (b"4", b"2")
    assert isinstance(third, Reply) and third.error.detail.reason == Reason.WRONG_SHARD
    assert splitting.starts == [b"", b"2", b"4"]


@virtual_time
async def test_split_without_a_shard_number_in_time_is_definitely_not_applied(clock: VirtualClock) -> None:
    splitting = Splitting(clock)
    splitting.has_numbers = False
    assert (await splitting.rejected(1, b"m"))[0] == Reason.DEADLINE
    splitting.has_numbers = True
    await clock.sleep(5.0)
    assert splitting.starts == [b""], "the split must not happen later either"
    assert await splitting.split(1, b"m") == b"m"


@virtual_time
async def test_a_repeated_request_waits_only_for_the_flush_that_the_first_has_started(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"z")
    splitting.hosted[1].flushes = False
    error = (await splitting.split(1, b"m")).error
    assert (error.detail.reason, error.detail.surely_not_done, error.detail.key) == (Reason.DEADLINE, True, b"m")

    splitting.node.flush(1)
    splitting.node.submit(put(b"b"))
    assert await splitting.split(1, b"m") == b"m"


@virtual_time
async def test_a_preparation_that_outlives_its_request_splits_nothing_and_expires(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"z")
    splitting.hosted[1].flushes = False
    assert (await splitting.rejected(1, b"m"))[0] == Reason.DEADLINE
    splitting.node.flush(1)
    await clock.sleep(KEPT_S + 1)
    assert splitting.starts == [b""]

    splitting.hosted[1].has_room = False
    assert (await splitting.rejected(1, b"m"))[0] == Reason.TOO_LARGE


@virtual_time
async def test_repeated_requests_for_different_keys_prepare_each_split_once(clock: VirtualClock) -> None:
    async def prepare_slowly(self: Preparation, hosted: Hosted, key: bytes) -> None:
        started.append(key)
        await clock.sleep(2.7)

    async def repeat(at: bytes, after_s: float) -> None:
        await clock.sleep(after_s)
        while isinstance(reply := await splitting.split(1, at), Reply):
            assert reply.error.detail.retry_after_ms and reply.error.detail.key in (at, b"")
            assert len(started) <= 2

    started: list[bytes] = []
    splitting = Splitting(clock)
    with patch.object(Preparation, "prepare", prepare_slowly):
        await asyncio.gather(repeat(b"m", 0.0), repeat(b"f", 0.5))
    assert (started, splitting.starts) == ([b"m", b"f"], [b"", b"f", b"m"])


@virtual_time
async def test_shard_count_is_limited_to_the_capacity_of_the_log(clock: VirtualClock) -> None:
    """The limit includes the shards of which this node has no replica."""
    splitting = Splitting(clock)
    others = (Shard(number, number, b"z%03d" % number, b"") for number in range(2, SHARDS_MAX + 1))
    splitting.node.local.table.update(*map(ShardDescriptor, others))
    reason, message = await splitting.rejected(1, b"m")
    assert reason == Reason.TOO_LARGE
    assert f"already has {SHARDS_MAX} shards" in message


@virtual_time
async def test_shard_is_not_split_without_disk_space_for_the_copy(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"z")
    splitting.hosted[1].store_bytes, splitting.hosted[1].has_room = 5000, False
    reason, message = await splitting.rejected(1, b"m")
    assert reason == Reason.TOO_LARGE
    assert "shard 1 (5000 bytes, of which 0 are history), and the disk of n1 does not have enough space" in message
    assert splitting.starts == [b""]


@virtual_time
async def test_shards_are_split_at_the_configured_keys(clock: VirtualClock) -> None:
    wanted = (b"b", b"d", b"m", b"t")
    splitting = Splitting(clock, split_at=wanted)
    await turns(20)
    await clock.sleep(0.1)
    assert splitting.starts == [b"", *wanted]
    assert len(splitting.hosted) == 2 + len(wanted), "each shard was created once"


@virtual_time
async def test_a_shard_that_has_grown_is_split_in_the_middle(clock: VirtualClock) -> None:
    splitting = Splitting(clock, *(b"%d" % number for number in range(8)), split=Split(above_bytes=1000))
    first = splitting.hosted[1]
    first.present_bytes = 1000
    splitting.hosted[0].present_bytes = 5000
    await clock.sleep(5 * CHECK_INTERVAL_S)
    assert splitting.starts == [b""], "only the system group exceeds a limit, and it is not a shard"

    splitting.node.on_split = lambda group: (splitting.host(group), splitting.host(first.group))
    first.present_bytes = 1001
    await clock.sleep(5 * CHECK_INTERVAL_S)
    assert splitting.starts == [b"", b"4"]
    assert splitting.splitter.waits_for(1) == ""


@pytest.mark.scaled
@pytest.mark.parametrize("command", [put, get])
def test_a_busy_shard_is_split_where_its_requests_divide(command: Callable[[bytes], Command]) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        keys = [b"%d" % number for number in range(8)]
        splitting = Splitting(clock, *keys, split=Split(above_operations=79))
        await splitting.load(DIVIDED_S + 8, lambda number: command(keys[6 + number % 2]))
        assert splitting.starts == [b"", b"7"]

    check()


@pytest.mark.deep
@virtual_time
async def test_a_shard_with_appended_keys_is_not_split_and_says_why(clock: VirtualClock) -> None:
    splitting = Splitting(clock, split=Split(above_operations=79))
    await splitting.load(DIVIDED_S + 8, lambda number: put(b"%05d" % number))
    assert splitting.starts == [b""]
    assert splitting.node.groups[1].machine.revision > 80 * DIVIDED_S
    assert "keys are written in order" in splitting.splitter.waits_for(1)

    splitting.hosted[1].load.writes_per_s = 79
    await clock.sleep(2 * CHECK_INTERVAL_S)
    assert splitting.splitter.waits_for(1) == ""
    assert not splitting.node.groups[1].requests.interval, "only the requests of a busy shard are sampled"


@virtual_time
async def test_the_last_shards_are_left_for_the_operator(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"b", b"c", split=Split(above_bytes=1000), split_at=(b"y",))
    splitting.add_remote_shards(AUTOMATIC_SHARDS_MAX)
    splitting.hosted[1].present_bytes = 5000
    await clock.sleep(3 * CHECK_INTERVAL_S)
    assert "automatic splits stop at 112" in splitting.splitter.waits_for(1)
    assert await splitting.split(1, b"x") == b"x"
    assert splitting.starts[:4] == [b"", b"x", b"y", b"z001"]


@virtual_time
async def test_two_large_shards_share_one_pace(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"b", b"m", b"n", split=Split(above_bytes=1000))
    await splitting.split(1, b"m")
    splitting.add_remote_shards(63)
    splitting.hosted[1].present_bytes = 2000
    splitting.hosted[2].present_bytes = 3000
    await clock.sleep(60)
    assert len(splitting.starts) == 64
    await clock.sleep(10)
    assert splitting.starts[:4] == [b"", b"m", b"n", b"z001"], "the larger shard goes first"
    assert "has 65 of at most 128 shards" in splitting.splitter.waits_for(1)


@virtual_time
async def test_a_slow_automatic_split_has_no_deadline_and_delays_no_other(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"b", b"m", b"n", split=Split(above_bytes=1000))
    await splitting.split(1, b"m")
    slow, other = splitting.hosted[1], splitting.hosted[2]
    splitting.node.submit(put(b"a"))
    slow.flushes = False
    slow.present_bytes = other.present_bytes = 2000
    await clock.sleep(10 * CHECK_INTERVAL_S)
    assert splitting.starts == [b"", b"m", b"n"]
    assert splitting.splitter.waits_for(1) == IN_PROGRESS

    slow.flushes = True
    splitting.node.flush(1)
    await clock.sleep(0.1)
    assert splitting.starts == [b"", b"b", b"m", b"n"]


@virtual_time
async def test_the_error_of_an_automatic_split_is_its_reason_and_is_logged_once(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"b", split=Split(above_bytes=1000))
    splitting.hosted[1].present_bytes = 2000
    splitting.hosted[1].has_room = False
    with patch("ostraka_server.services.cluster.splitter.log") as log:
        await clock.sleep(5 * CHECK_INTERVAL_S)
    assert "the disk of n1 does not have enough space" in splitting.splitter.waits_for(1)
    assert log.warning.call_count == 1


@virtual_time
async def test_a_request_continues_the_search_of_one_that_has_timed_out(clock: VirtualClock) -> None:
    async def slow_iteration() -> None:
        await clock.sleep(0.1)

    def long_search(hosted: HostedGroup) -> Search:
        yield from [None] * (25 * SEARCH_SLICE_STEPS)
        return b"m"

    splitting = Splitting(clock)
    with patch.multiple(
        "ostraka_server.services.cluster.split_tasks", find_middle=long_search, next_turn=slow_iteration
    ):
        detail = (await splitting.split(1)).error.detail
        assert (detail.reason, detail.surely_not_done, detail.key) == (Reason.DEADLINE, True, b"")
        assert detail.retry_after_ms, "the SDK repeats the request only if the error has a retry delay"
        assert await splitting.split(1, within_s=2.0) == b"m"


@pytest.mark.parametrize("state", [{"is_done": False}, {"has_foreign_keys": True}])
def test_size_is_ignored_until_the_rows_of_the_last_split_are_reclaimed(state: dict[str, bool]) -> None:
    """Until then the store also holds the other shard's rows, so both shards would be split repeatedly."""

    @virtual_time
    async def check(clock: VirtualClock) -> None:
        splitting = Splitting(clock, b"a", b"b", b"c", split=Split(above_bytes=1000))
        splitting.hosted[1].present_bytes = 5000
        vars(splitting.hosted[1].reclaimer).update(state)
        await clock.sleep(5 * CHECK_INTERVAL_S)
        assert splitting.starts == [b""]

    check()
