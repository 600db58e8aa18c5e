"""A node that has applied only some splits still maps every key to exactly one shard."""

from itertools import pairwise, product
from random import Random

from ostraka_server.routing.gateway.local import shards_of
from ostraka_server.routing.gateway.routing import (
    FIRST_GROUP,
    FIRST_LAYOUT,
    Layout,
    RoutingTable,
    ShardDescriptor,
    allot,
)
from ostraka_server.rules.machine import KeyRange


def layout_of(ranges: dict[int, KeyRange]) -> Layout:
    table = RoutingTable()
    table.update(*map(ShardDescriptor, shards_of(ranges)))
    return table.layout


def ranges_after(*splits: tuple[int, bytes]) -> dict[int, KeyRange]:
    """Return the key ranges of all groups after these splits, each a parent and a key. The children are 2, 3, ..."""
    ranges = {FIRST_GROUP: KeyRange(FIRST_GROUP)}
    for new, (parent, key) in enumerate(splits, FIRST_GROUP + 1):
        assert ranges[parent].split(new, new, key, revision=new)
        child = ranges[new] = KeyRange(new)
        child.start, child.end = key, ranges[parent].children[-1].end
    return ranges


def known(key_range: KeyRange, split_count: int) -> KeyRange:
    """Return the key range as it was after only its first `split_count` splits."""
    copy = KeyRange(key_range.group)
    copy.children = key_range.children[:split_count]
    return copy


def bounds(layout: Layout) -> list[tuple[bytes, int]]:
    return [(shard.start, shard.group) for shard in layout.shards]


SPLITS = ((1, b"m"), (1, b"c"), (2, b"t"), (2, b"p"), (3, b"h"), (1, b"b"))


def test_all_splits_together_give_the_full_layout() -> None:
    layout = layout_of(ranges_after(*SPLITS))
    assert bounds(layout) == [(b"", 1), (b"b", 7), (b"c", 3), (b"h", 6), (b"m", 2), (b"p", 5), (b"t", 4)]
    assert layout.number == len(SPLITS) + 1


def test_any_subset_of_splits_covers_every_key_with_real_shards() -> None:
    ranges = ranges_after(*SPLITS)
    final = {shard.start: shard.group for shard in layout_of(ranges).shards}
    choices = [[None, *range(len(key_range.children) + 1)] for key_range in ranges.values()]
    for counts in product(*choices):  # None means that this node has no replica of the group.
        seen = {g: known(d, n) for (g, d), n in zip(ranges.items(), counts, strict=True) if n is not None}
        layout = layout_of(seen)  # The layout asserts that it covers every key exactly once.
        assert {shard.start: shard.group for shard in layout.shards}.items() <= final.items()


def test_the_layout_only_grows_in_whatever_order_nodes_learn_of_splits() -> None:
    """Therefore, the layout with the higher number is the newer one."""
    ranges = ranges_after(*SPLITS)
    steps = [group for group, key_range in ranges.items() for _ in key_range.children]
    for seed in range(50):
        Random(seed).shuffle(steps)
        applied = dict.fromkeys(ranges, 0)
        layouts = [FIRST_LAYOUT]
        for group in steps:
            applied[group] += 1
            layouts.append(layout_of({group: known(ranges[group], count) for group, count in applied.items()}))
        assert layouts[-1] == layout_of(ranges)
        for before, after in pairwise(layouts):
            assert set(bounds(before)) <= set(bounds(after))
            assert before.number == after.number or set(bounds(before)) < set(bounds(after))


def test_a_local_shard_is_in_the_layout_even_if_its_parent_does_not_know_of_it() -> None:
    ranges = ranges_after((1, b"m"), (2, b"t"))
    ranges[1] = known(ranges[1], 0)
    assert bounds(layout_of(ranges)) == [(b"", 1), (b"m", 2), (b"t", 3)]


def test_remote_shard_keeps_its_initial_key_range() -> None:
    ranges = ranges_after((1, b"m"), (2, b"t"))
    del ranges[2], ranges[3]
    assert bounds(layout_of(ranges)) == [(b"", 1), (b"m", 2)]


def test_lagging_leaders_never_allot_one_number_to_two_shards() -> None:
    ranges = ranges_after((1, b"m"), (1, b"c"), (2, b"t"))
    for counts in product(range(3), repeat=4):
        published, owners = FIRST_LAYOUT, dict.fromkeys((1, 2, 3, 4), 0)
        for count in (2, *counts, 2):
            published = allot(layout_of({1: known(ranges[1], count), 2: ranges[2]}), published)
            for shard in published.shards:
                assert owners.setdefault(shard.next, shard.group) == shard.group, counts
