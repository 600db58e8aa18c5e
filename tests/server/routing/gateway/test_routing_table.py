"""The routing table: which shard serves a key, and how the table follows changes of the layout."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.replica.disk.log import MAX_GROUPS
from ostraka_server.routing.gateway.routing import (
    FIRST_LAYOUT,
    SHARDS_MAX,
    Layout,
    MalformedLayout,
    RoutingTable,
    Shard,
    ShardDescriptor,
    allot,
)
from ostraka_server.wire.layout_pb2 import Layout as StoredLayout
from tests.rigs.node.base import hosting
from tests.server.replica.shard.script import Script, new_group
from tests.server.rules.machine.splitting import split_shard


def layout_of(cuts: list[bytes], number: int = 1) -> Layout:
    """Return a layout of the shards 1, 2, ... in the groups 1, 2, ..., with boundaries at `cuts`."""
    bounds = [b"", *cuts, b""]
    shards = (Shard(i, i, bounds[i - 1], bounds[i]) for i in range(1, len(bounds)))
    return Layout(number, tuple(shards))


cuts = st.lists(st.binary(min_size=1, max_size=3), unique=True).map(sorted)


@given(cuts, st.binary(max_size=4))
def test_every_key_is_in_exactly_one_shard(at: list[bytes], key: bytes) -> None:
    layout = layout_of(at)
    holding = [s for s in layout.shards if s.start <= key and (not s.end or key < s.end)]
    assert [layout.shard_of(key)] == holding


@given(cuts, st.integers(0, 2**63))
def test_layout_survives_encoding_and_decoding(at: list[bytes], number: int) -> None:
    layout = layout_of(at, number)
    assert Layout.decode(layout.encode()) == layout


@pytest.mark.parametrize(
    "shards",
    [
        (Shard(1, 1, b"a", b""),),
        (Shard(1, 1, b"", b"z"),),
        (Shard(1, 1, b"", b"b"), Shard(2, 2, b"c", b"")),
        (Shard(1, 1, b"", b"m"), Shard(2, 2, b"m", b"c"), Shard(3, 3, b"c", b"")),
        (),
    ],
)
def test_layout_must_cover_every_key(shards: tuple[Shard, ...]) -> None:
    with pytest.raises(AssertionError):
        Layout(1, shards)


def test_the_table_starts_with_the_first_layout_and_follows_what_is_applied() -> None:
    groups = {number: new_group(number=number) for number in (0, 1, 2)}
    local = hosting(groups)
    assert (local.table.layout, local.table.descriptor(2)) == (FIRST_LAYOUT, None)
    split_shard(groups[1].machine, 2, b"m")
    local.refresh()
    assert local.table.layout.number == 2
    assert [local.table.layout.shard_of(key).group for key in (b"apple", b"zebra")] == [1, 2]


def test_the_table_follows_the_leader_that_a_local_replica_knows() -> None:
    script = Script(new_group(number=1))
    table, updated = hosting({1: script.group}).table, list[int]()
    table.subscribe(updated.append)
    assert table.leader_of(1) is None
    script.lead()
    assert table.descriptor(1) == ShardDescriptor(FIRST_LAYOUT.shards[0], 1, ("n1", "n2", "n3"), "n1", 4)
    assert set(updated) == {1}


def test_the_layout_is_the_union_of_the_boundaries_in_any_order() -> None:
    middle, last = Shard(2, 2, b"m", b""), Shard(3, 3, b"t", b"")
    for shards in ((middle, last), (last, middle)):
        table = RoutingTable()
        for shard in shards:
            table.update(ShardDescriptor(shard))
        assert table.layout == Layout(3, (Shard(1, 1, b"", b"m"), replace(middle, end=b"t"), last))
        assert (table.shard(3), table.shard(7)) == (last, None)


def test_layout_is_derived_from_the_splits_of_each_shard() -> None:
    groups = {number: new_group(number=number) for number in (0, 1, 2, 3)}
    split_shard(groups[1].machine, 2, b"m")
    split_shard(groups[1].machine, 4, b"c")
    split_shard(groups[2].machine, 3, b"t")  # The child can split only after it has received its state.
    table = hosting(groups).table
    assert [(shard.start, shard.shard, shard.end) for shard in table.layout.shards] == [
        (b"", 1, b"c"), (b"c", 4, b"m"), (b"m", 2, b"t"), (b"t", 3, b""),
    ]  # fmt: skip
    assert table.descriptor(4).replicas == (), "its replica is not open yet"


def test_each_shard_is_allotted_a_unique_next_number() -> None:
    first = allot(FIRST_LAYOUT, FIRST_LAYOUT)
    assert [shard.next for shard in first.shards] == [2]
    assert allot(FIRST_LAYOUT, first) == first
    split = layout_of([b"m"], 2)
    second = allot(split, first)
    assert [(shard.shard, shard.next) for shard in second.shards] == [(1, 3), (2, 4)]
    assert allot(FIRST_LAYOUT, second) == second, "the current leader has not seen the split yet"


@pytest.mark.deep
def test_allotted_numbers_stay_within_the_group_limit_of_the_log() -> None:
    published = FIRST_LAYOUT
    for count in range(1, 2 * SHARDS_MAX):
        published = allot(published, published)
        assert all(shard.next for shard in published.shards) == (count < SHARDS_MAX)
        assert published.allotted < MAX_GROUPS
        if parent := next((shard for shard in reversed(published.shards) if shard.next), None):
            child = Shard(parent.next, parent.next, parent.start + bytes([255 - count]), parent.end)
            shards = [replace(shard, end=child.start) if shard is parent else shard for shard in published.shards]
            published = allot(Layout(count + 1, tuple(sorted([*shards, child], key=lambda s: s.start))), published)
    assert len(published.shards) == MAX_GROUPS - 1


@pytest.mark.parametrize(
    "stored",
    [
        b"\xff",
        b"",
        StoredLayout(shards=[StoredLayout.Shard(start=b"a")]).SerializeToString(),
        StoredLayout(shards=[StoredLayout.Shard(end=b"a")]).SerializeToString(),
        StoredLayout(shards=[StoredLayout.Shard(end=b"m"), StoredLayout.Shard(start=b"m", end=b"c"),
                             StoredLayout.Shard(start=b"c")]).SerializeToString(),
    ],
)  # fmt: skip
def test_malformed_stored_layout_is_rejected(stored: bytes) -> None:
    with pytest.raises(MalformedLayout):
        Layout.decode(stored)
