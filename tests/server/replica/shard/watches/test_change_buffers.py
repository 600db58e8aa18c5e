"""The change buffers of a node: their shared limit, eviction and searching."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.base.values import Row
from ostraka_server.replica.shard.watches.buffer import CHANGE_MEMORY_BYTES, OMITTED_BYTES_MAX, SEGMENTS, ChangeBuffers
from ostraka_server.rules.machine import ChangedKeys, ChangeQuery, ScanBudget

CHANGE_BYTES = CHANGE_MEMORY_BYTES + 1
KEYS = st.sampled_from([bytes([letter]) for letter in b"abcdef"])


def append(buffers, buffer, keys, value=b""):
    """Append one revision that puts these keys, and return its changes."""
    revision = buffer.through + 1
    changes = [(revision, key, Row(key, value, revision, revision, 1, 0), None) for key in sorted(keys)]
    buffers.append(buffer, changes, revision)
    return changes


def contents(buffer):
    return list(buffer.select(ChangeQuery(b"\0", None, 0, buffer.through)))


@given(st.lists(st.tuples(st.integers(0, 2), st.sets(KEYS)), max_size=40), st.integers(1, 20))
def test_buffers_stay_within_their_shared_limit_and_keep_their_newest_revisions_whole(writes, changes_max) -> None:
    buffers = ChangeBuffers(changes_max * CHANGE_BYTES)
    histories = [(buffers.open(1), []) for _ in range(3)]
    for shard, keys in writes:
        histories[shard][1].extend(append(buffers, histories[shard][0], keys))
        assert sum(len(contents(buffer)) for buffer, _ in histories) <= changes_max
        for buffer, history in histories:
            assert contents(buffer) == [change for change in history if change[0] > buffer.after]
            assert buffer.size_bytes == CHANGE_BYTES * len(contents(buffer))


@given(st.lists(st.sets(KEYS), max_size=20), KEYS, st.none() | KEYS, st.integers(1, 21), st.integers(1, 21), KEYS)
def test_a_search_finds_the_same_changes_as_a_filter(revisions, start, end, after, through, from_key) -> None:
    buffers = ChangeBuffers(3 * CHANGE_BYTES * SEGMENTS)
    buffer, history, query = buffers.open(1), [], ChangeQuery(start, end, after, through, from_key)
    for keys in revisions:
        history += append(buffers, buffer, keys)
        within = [each for each in history if start <= each[1] and (end is None or each[1] < end)]
        assert list(buffer.select(query)) == [each for each in within if query.first <= each[:2] and each[0] <= through]


def test_a_busy_shard_does_not_evict_the_changes_of_a_quiet_one() -> None:
    buffers = ChangeBuffers(10 * CHANGE_BYTES)
    quiet, busy = buffers.open(1), buffers.open(1)
    kept = append(buffers, quiet, [b"a", b"b"])
    for _ in range(100):
        append(buffers, busy, [b"z"])
    assert (contents(quiet), len(contents(busy))) == (kept, 8)


def test_closing_a_buffer_frees_its_share() -> None:
    buffers = ChangeBuffers(2 * CHANGE_BYTES)
    closed, other = buffers.open(1), buffers.open(1)
    append(buffers, closed, [b"a", b"b"])
    buffers.close(closed)
    assert append(buffers, other, [b"y", b"z"]) == contents(other)


def test_a_revision_that_exceeds_the_limit_is_not_kept() -> None:
    buffers = ChangeBuffers(10 * CHANGE_BYTES)
    buffer = buffers.open(1)
    append(buffers, buffer, [b"a"], bytes(10 * CHANGE_BYTES))
    assert (buffer.after, buffer.through, buffer.size_bytes) == (2, 2, 0)


@pytest.mark.deep
def test_a_search_for_an_unchanged_key_does_not_examine_every_change() -> None:
    """After a failover, thousands of idle watchers may search the whole buffer at the same time."""
    comparisons = []

    class Key(bytes):
        def __le__(self, other):
            comparisons.append(other)
            return super().__le__(other)

    buffers = ChangeBuffers()
    buffer = buffers.open(1)
    for _ in range(2500):
        append(buffers, buffer, [b"a", b"z"])
    assert not list(buffer.select(ChangeQuery(Key(b"m"), b"n", 1, buffer.through)))
    assert 0 < len(comparisons) < 500


@pytest.mark.deep
@pytest.mark.parametrize("omitted_bytes_max", [0, 6200, 12_400, OMITTED_BYTES_MAX])
def test_a_buffer_knows_up_to_which_revision_it_has_all_changes_of_a_query(omitted_bytes_max) -> None:
    random = Random(omitted_bytes_max)
    keys = [b"a", b"ab", b"b", b"ccc", b"d", b"e", b"f"]
    buffers = ChangeBuffers(8 * CHANGE_BYTES, omitted_bytes_max)
    buffer = buffers.open(1)
    history = []
    for revision in range(3, 200, 2):  # Each entry has two revisions.
        places = sorted((revision - random.randrange(2), key) for key in random.sample(keys, 2))
        is_skipped = random.random() < 0.3
        row = Row(b"", b"", 1, 1, 1, 0)
        changes = [(*place, None if is_skipped else random.choice((row, None)), None) for place in places]
        history += changes
        if is_skipped:
            buffers.skip_to(buffer, revision, [ChangedKeys(changes, are_deletes=True)])
        else:
            buffers.append(buffer, changes, revision)

        kept = contents(buffer)
        lost = [change for change in history if change not in kept]
        assert all(change[0] <= buffer.after for change in lost)
        assert buffer.omitted.size_bytes <= omitted_bytes_max
        for after in range(max(1, revision - 16), revision):
            start, end = sorted(random.sample(keys, 2))
            puts, deletes = random.choice(((True, True), (True, False), (False, True)))
            query = ChangeQuery(start, end, after, random.randint(after, revision), puts=puts, deletes=deletes)
            selected = [at for at, key, put, _ in lost if start <= key < end and (puts if put else deletes)]
            exact = min([query.through, *(at - 1 for at in selected if at > after)])
            least = exact if omitted_bytes_max == OMITTED_BYTES_MAX else after
            assert least <= buffer.omitted.unchanged_through(query, ScanBudget(0)) <= exact


def test_a_delete_whose_keys_exceed_the_limit_still_spares_the_keys_outside_its_bounds() -> None:
    buffers = ChangeBuffers(omitted_bytes_max=5000)
    buffer = buffers.open(1)
    buffers.skip_to(buffer, 2, [ChangedKeys([(2, b"m%d" % number) for number in range(1000)], are_deletes=True)])

    queries = [ChangeQuery(key, key + b"\0", 1, 2) for key in (b"a", b"m0", b"m999", b"z")]
    assert [buffer.omitted.unchanged_through(query, ScanBudget(0)) for query in queries] == [2, 1, 1, 2]
