"""The range index finds the same ranges as a linear search."""

from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.replica.shard.watches.index import RangeIndex
from ostraka_server.rules.commands.bounds import after_prefix

KEYS = st.lists(st.sampled_from((0, 1, 2, 254, 255)), min_size=1, max_size=3).map(bytes)
RANGES = st.one_of(
    KEYS.map(lambda key: (key, key + b"\0")),
    KEYS.map(lambda key: (key, after_prefix(key))),
    KEYS.map(lambda key: (key, None)),
    st.tuples(KEYS, KEYS).map(lambda pair: tuple(sorted(pair))),
)


@given(st.lists(st.tuples(RANGES, st.booleans()), max_size=20), st.lists(KEYS, max_size=10))
def test_the_index_matches_like_a_linear_search(ranges, keys) -> None:
    index = RangeIndex[int]()
    for item, (bounds, _) in enumerate(ranges):
        index.add(bounds, item)
    for item, (bounds, is_kept) in enumerate(ranges):
        if not is_kept:
            index.remove(bounds, item)
    changes = [(2, key, None, None) for key in (*keys, *(key for bounds, _ in ranges for key in bounds if key))]
    expected = [
        (item, found)
        for item, ((start, end), is_kept) in enumerate(ranges)
        if is_kept and (found := [each for each in changes if start <= each[1] and (end is None or each[1] < end)])
    ]
    assert sorted((item, found) for items, found in index.match(changes) for item in items) == expected


@given(st.lists(RANGES, max_size=20))
def test_an_index_keeps_nothing_of_removed_items(ranges) -> None:
    index: RangeIndex[int] = RangeIndex()
    for item, bounds in enumerate(ranges):
        index.add(bounds, item)
    for item, bounds in enumerate(ranges):
        index.remove(bounds, item)
    assert not any(vars(index).values())
