"""Shards that were split off, as a node knows them that has applied some of it: every key has one shard at any time."""

from __future__ import annotations

from itertools import pairwise, product
from random import Random

from ostraka_server.gateway.local import shards_of
from ostraka_server.gateway.routing import FIRST_GROUP, FIRST_LAYOUT, Layout, RoutingTable, ShardDescriptor, allot
from ostraka_server.machine import KeyRange


def layout_of(ranges: dict[int, KeyRange]) -> Layout:
    table = RoutingTable()
    table.update(*map(ShardDescriptor, shards_of(ranges)))
    return table.layout


def domains_after(*splits: tuple[int, bytes]) -> dict[int, KeyRange]:
    """Of all groups, after these were split at these keys: into 2, 3, ..."""
    domains = {FIRST_GROUP: KeyRange(FIRST_GROUP)}
    for new, (parent, key) in enumerate(splits, FIRST_GROUP + 1):
        assert domains[parent].split(new, new, key, revision=new)
        child = domains[new] = KeyRange(new)
        child.start, child.end = key, domains[parent].children[-1].end
    return domains


def known(domain: KeyRange, births: int) -> KeyRange:
    """The same as it is where only so many of its splits were applied."""
    copy = KeyRange(domain.group)
    copy.children = domain.children[:births]
    return copy


def bounds(layout: Layout) -> list[tuple[bytes, int]]:
    return [(shard.start, shard.group) for shard in layout.shards]


SPLITS = ((1, b"m"), (1, b"c"), (2, b"t"), (2, b"p"), (3, b"h"), (1, b"b"))


def test_all_that_is_known_makes_the_layout_that_there_is() -> None:
    layout = layout_of(domains_after(*SPLITS))
    assert bounds(layout) == [(b"", 1), (b"b", 7), (b"c", 3), (b"h", 6), (b"m", 2), (b"p", 5), (b"t", 4)]
    assert layout.number == len(SPLITS) + 1


def test_whatever_a_node_has_applied_every_key_has_one_shard_and_no_shard_is_unheard_of() -> None:
    domains = domains_after(*SPLITS)
    final = {shard.start: shard.group for shard in layout_of(domains).shards}
    choices = [[None, *range(len(domain.children) + 1)] for domain in domains.values()]
    for counts in product(*choices):  # None: no replica of it is here
        seen = {g: known(d, n) for (g, d), n in zip(domains.items(), counts, strict=True) if n is not None}
        layout = layout_of(seen)  # which asserts that it covers every key once
        assert {shard.start: shard.group for shard in layout.shards}.items() <= final.items()


def test_the_layout_only_grows_in_whatever_order_nodes_learn_of_splits() -> None:
    """So its number tells which of two is the later one."""
    domains = domains_after(*SPLITS)
    steps = [group for group, domain in domains.items() for _ in domain.children]
    for seed in range(50):
        Random(seed).shuffle(steps)
        applied = dict.fromkeys(domains, 0)
        layouts = [FIRST_LAYOUT]
        for group in steps:
            applied[group] += 1
            layouts.append(layout_of({group: known(domains[group], count) for group, count in applied.items()}))
        assert layouts[-1] == layout_of(domains)
        for before, after in pairwise(layouts):
            assert set(bounds(before)) <= set(bounds(after))
            assert before.number == after.number or set(bounds(before)) < set(bounds(after))


def test_a_local_shard_is_in_the_layout_even_if_its_parent_does_not_know_of_it() -> None:
    domains = domains_after((1, b"m"), (2, b"t"))
    domains[1] = known(domains[1], 0)
    assert bounds(layout_of(domains)) == [(b"", 1), (b"m", 2), (b"t", 3)]


def test_a_shard_that_is_not_here_has_the_keys_that_it_began_with() -> None:
    domains = domains_after((1, b"m"), (2, b"t"))
    del domains[2], domains[3]
    assert bounds(layout_of(domains)) == [(b"", 1), (b"m", 2)]


def test_leaders_that_lag_behind_the_published_layout_set_no_number_aside_for_two_shards() -> None:
    domains = domains_after((1, b"m"), (1, b"c"), (2, b"t"))
    for counts in product(range(3), repeat=4):
        published, owners = FIRST_LAYOUT, dict.fromkeys((1, 2, 3, 4), 0)
        for count in (2, *counts, 2):
            published = allot(layout_of({1: known(domains[1], count), 2: domains[2]}), published)
            for shard in published.shards:
                assert owners.setdefault(shard.next, shard.group) == shard.group, counts
