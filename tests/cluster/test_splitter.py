"""The splitter: which shards it splits, at which keys, and its errors when a split is impossible."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.errors import as_reply
from ostraka_server.cluster.splitter import CHECK_INTERVAL_S, Splitter
from ostraka_server.config import Split
from ostraka_server.gateway.routing import SHARDS_MAX, Shard, ShardDescriptor
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.levels import Level
from ostraka_server.shard.group import Group
from tests.machine.commands import delete, put
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.base import CONFIG
from tests.rigs.node.stepped import SteppedNode


@dataclass
class Hosted:
    """The part of a `HostedGroup` that the splitter uses."""

    node: SteppedNode
    group: Group
    store_bytes: int = 0
    present_bytes: int = 0
    has_room: bool = True
    load: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(writes_per_s=0, reads_per_s=0))
    reclaimer: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(is_done=True))

    async def has_room_to_split(self, at: bytes) -> bool:
        return self.has_room

    @property
    def flusher(self) -> Hosted:
        return self

    def hurry(self) -> None:
        self.node.flush(self.group.id)

    def measure(self) -> None: ...


class Splitting:
    """A splitter that runs on a single node with the settings in `config`."""

    def __init__(self, clock: VirtualClock, *keys: bytes, level: int = Level.SHARDS, **config: Any) -> None:
        """Create the node, and put `keys`."""
        self.clock = clock
        self.node = SteppedNode(clock, level=level)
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
            replace(CONFIG, **config), hosted, self.node.local.table, lambda group: self._next_number, clock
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
    splitting = Splitting(clock, level=Level.ETCD)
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


@pytest.mark.parametrize("count", [2, 3, 10, 11, 19, 20, 21, 30, 31, 99, 100])
def test_split_without_a_key_chooses_one_near_the_middle(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ostraka_server.cluster.splitter.STRIDE", 10)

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
async def test_no_shard_is_split_below_the_feature_level_for_shards(clock: VirtualClock) -> None:
    splitting = Splitting(clock, b"a", b"z", level=Level.FIRST, split_at=(b"m",))
    reason, message = await splitting.rejected(1, b"m")
    assert reason == Reason.NOT_UPGRADED
    assert "a split" in message
    await clock.sleep(5 * CHECK_INTERVAL_S)
    assert splitting.starts == [b""]
    splitting.node.groups[1].proposer.raise_level(Level.SHARDS)
    splitting.node.settle()
    await clock.sleep(2 * CHECK_INTERVAL_S)
    assert splitting.starts == [b"", b"m"]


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
    assert "the store of shard 1 (5000 bytes), and the disk does not have enough space" in message
    assert splitting.starts == [b""]


@virtual_time
async def test_shards_are_split_at_the_configured_keys(clock: VirtualClock) -> None:
    wanted = (b"b", b"d", b"m", b"t")
    splitting = Splitting(clock, split_at=wanted)
    await turns(20)
    await clock.sleep(0.1)
    assert splitting.starts == [b"", *wanted]
    assert len(splitting.hosted) == 2 + len(wanted), "each shard was created once"


@pytest.mark.parametrize("why", ["size", "writes", "reads"])
def test_a_shard_that_has_grown_is_split_in_the_middle(why: str) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        keys = [b"%d" % number for number in range(8)]
        splitting = Splitting(clock, *keys, split=Split(above_bytes=1000, above_operations=100))
        first = splitting.hosted[1]
        first.present_bytes, first.load.writes_per_s, first.load.reads_per_s = 1000, 50, 50
        splitting.hosted[0].present_bytes = 5000
        await clock.sleep(5 * CHECK_INTERVAL_S)
        assert splitting.starts == [b""], "only the system group exceeds a limit, and it is not a shard"
        splitting.node.on_split = lambda group: (splitting.host(group), splitting.host(first.group))
        match why:
            case "size":
                first.present_bytes = 1001
            case "writes":
                first.load.writes_per_s = 51
            case "reads":
                first.load.reads_per_s = 51
        await clock.sleep(5 * CHECK_INTERVAL_S)
        assert splitting.starts == [b"", b"4"]

    check()


@virtual_time
async def test_size_is_ignored_until_the_rows_of_the_last_split_are_reclaimed(clock: VirtualClock) -> None:
    """Until then the store also holds the other shard's rows, so both shards would be split repeatedly."""
    splitting = Splitting(clock, b"a", b"b", b"c", split=Split(above_bytes=1000))
    splitting.hosted[1].present_bytes, splitting.hosted[1].reclaimer.is_done = 5000, False
    await clock.sleep(5 * CHECK_INTERVAL_S)
    assert splitting.starts == [b""]
