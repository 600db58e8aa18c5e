"""etcd's revisions, versions, range ends and deletes, case by case."""

from collections.abc import Sequence
from functools import partial

import pytest

from ostraka.v1 import common_pb2
from ostraka.v1.kv_pb2 import DESCENDING, RangeRequest
from ostraka_server.base.levels import Level
from ostraka_server.base.values import Row
from ostraka_server.rules.commands.results import DeleteResult, PutResult, Rejected
from ostraka_server.rules.machine import DELETE_BYTES_MAX, DELETE_PREV_BYTES_MAX, Machine, read
from ostraka_server.rules.machine.mvcc.cache import RowCache
from tests.server.rules.machine.bases import DictBase, apply, empty, flush, ranged
from tests.server.rules.machine.commands import delete, entry, put, puts, txn

KEYS = [b"\0", b"a", b"a\0", b"aa", b"b", b"b1", b"c", b"\xff", b"\xff\xff"]


@pytest.fixture(params=["overlay", "flushing", "base", "mixed"])
def populated(request: pytest.FixtureRequest) -> Machine:
    """A machine with `KEYS` at the revisions 2 to 10, in each of the layers that can hold rows."""
    base = DictBase()
    machine = Machine(base, base.state, cache=RowCache(0))
    for number, key in enumerate(KEYS):
        apply(machine, entry(put(key, b"value of " + key)))
        if request.param == "mixed" and number == 3:
            flush(machine, base)
        if request.param == "mixed" and number == 6:
            machine.begin_flush()
    if request.param == "flushing":
        machine.begin_flush()
    if request.param == "base":
        flush(machine, base)
    return machine


def test_an_empty_shard_is_at_revision_one() -> None:
    machine = empty()
    assert (machine.revision, machine.applied_slot) == (1, 0)
    assert machine.get(b"a") is None


def test_each_put_raises_the_revision_also_with_the_same_value() -> None:
    machine = empty()
    assert apply(machine, entry(put(b"a", b"1"), put(b"b", b"1"))) == [PutResult(2, None), PutResult(3, None)]
    assert apply(machine, entry(put(b"a", b"1"))) == [PutResult(4, None)]
    assert machine.get(b"a") == Row(b"a", b"1", create_revision=2, mod_revision=4, version=2)
    assert machine.get(b"b") == Row(b"b", b"1", create_revision=3, mod_revision=3, version=1)
    assert machine.revision == 4


def at(machine: Machine, revision: int) -> Sequence[Row]:
    """Return all rows at a revision."""
    rows = machine.rows_at(revision)
    assert not isinstance(rows, Rejected)
    return read(rows, RangeRequest(key=b"\0", range_end=b"\0"), 1 << 30).rows


@pytest.mark.parametrize("below", ["nothing", "flushing", "base"])
def test_multi_put_equals_a_sequence_of_single_puts(below: str) -> None:
    rows = [(b"a", b"1"), (b"b", b"2"), (b"a", b"3"), (b"gone", b""), (b"b", b"")]
    machines, results = [], []
    for commands in ([puts(*rows)], [put(*row) for row in rows]):
        base = DictBase()
        machine = Machine(base, base.state, cache=RowCache(0))
        apply(machine, entry(put(b"a", b"0"), put(b"gone"), delete(b"gone")))
        if below == "flushing":
            machine.begin_flush()
        elif below == "base":
            flush(machine, base)
        results.append(apply(machine, entry(*commands))[-1])
        machines.append(machine)
    together, apart = machines
    assert results[0] == results[1] == PutResult(9, None)
    for revision in range(2, together.revision + 1):
        assert at(together, revision) == at(apart, revision)
    assert together.unflushed_bytes == apart.unflushed_bytes


def test_put_after_a_delete_creates_a_new_key() -> None:
    machine = empty()
    apply(machine, entry(put(b"a"), put(b"a"), delete(b"a"), put(b"a", b"new")))
    assert machine.get(b"a") == Row(b"a", b"new", create_revision=5, mod_revision=5, version=1)


def test_a_delete_raises_the_revision_once_however_many_keys_it_removes(populated: Machine) -> None:
    assert apply(populated, entry(delete(b"a", b"b"))) == [DeleteResult(11, 3, ())]
    assert populated.revision == 11


def test_delete_without_a_match_keeps_the_revision(populated: Machine) -> None:
    assert apply(populated, entry(delete(b"nothing"))) == [DeleteResult(10, 0, ())]
    assert apply(populated, entry(delete(b"x", b"y"), delete(b"a", b"a"))) == [DeleteResult(10, 0, ())] * 2


def test_prev_kv_returns_the_previous_rows() -> None:
    machine = empty()
    results = apply(machine, entry(put(b"a", b"1", prev_kv=True), put(b"a", b"2", prev_kv=True), put(b"b", b"3")))
    assert results == [PutResult(2, None), PutResult(3, Row(b"a", b"1", 2, 2, 1)), PutResult(4, None)]
    (deleted,) = apply(machine, entry(delete(b"a", b"\0", prev_kv=True)))
    assert isinstance(deleted, DeleteResult)
    assert list(deleted.prev) == [Row(b"a", b"2", 2, 3, 2), Row(b"b", b"3", 4, 4, 1)]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("key", "range_end", "found"),
    [
        (b"a", b"", [b"a"]),
        (b"a", b"a", []),
        (b"a", b"a\0", [b"a"]),
        (b"a", b"b", [b"a", b"a\0", b"aa"]),
        (b"aa", b"c", [b"aa", b"b", b"b1"]),
        (b"b", b"\0", [b"b", b"b1", b"c", b"\xff", b"\xff\xff"]),
        (b"\0", b"\0", KEYS),
        (b"\xff", b"\0", [b"\xff", b"\xff\xff"]),
        (b"d", b"e", []),
        (b"missing", b"", []),
    ],
)
def test_range_ends(populated: Machine, key: bytes, range_end: bytes, found: list[bytes]) -> None:
    result = ranged(populated, key, range_end, bytes_max=1 << 20)
    assert [row.key for row in result.rows] == found
    assert [row.value for row in result.rows] == [b"value of " + each for each in found]
    assert (result.count, result.more) == (len(found), False)
    counted = ranged(populated, key, range_end, bytes_max=1 << 20, count_only=True)
    assert (counted.rows, counted.more, counted.count) == ((), False, len(found))
    (deleted,) = apply(populated, entry(delete(key, range_end)))
    assert isinstance(deleted, DeleteResult) and deleted.deleted == len(found)
    assert ranged(populated, b"\0", b"\0", bytes_max=1, count_only=True).count == len(KEYS) - len(found)


def test_limit_truncates_the_rows_but_not_the_count(populated: Machine) -> None:
    page = ranged(populated, b"a", b"\0", bytes_max=1 << 20, limit=3)
    assert ([row.key for row in page.rows], page.more, page.count) == ([b"a", b"a\0", b"aa"], True, 8)
    exact = ranged(populated, b"b", b"c", bytes_max=1 << 20, limit=2)
    assert (len(exact.rows), exact.more, exact.count) == (2, False, 2)


def test_byte_limit_truncates_the_rows_but_returns_at_least_one(populated: Machine) -> None:
    page = ranged(populated, b"a", b"\0", bytes_max=0)
    assert ([row.key for row in page.rows], page.more, page.count) == ([b"a"], True, 8)


def test_keys_only_omits_only_the_values(populated: Machine) -> None:
    full = ranged(populated, b"\0", b"\0", bytes_max=1 << 20).rows
    bare = ranged(populated, b"\0", b"\0", bytes_max=1 << 20, keys_only=True).rows
    assert list(bare) == [row._replace(value=b"") for row in full]


def test_paging_returns_every_key_once(populated: Machine) -> None:
    seen, start, more = [], b"\0", True
    while more:
        page = ranged(populated, start, b"\0", bytes_max=1 << 20, limit=2)
        seen += [row.key for row in page.rows]
        start, more = page.rows[-1].key + b"\0", page.more
    assert seen == KEYS


def test_descending_order_reverses_ascending_order_in_every_layer(populated: Machine) -> None:
    for end in (b"\0", b"b1"):
        ascending = ranged(populated, b"a", end).rows
        assert ranged(populated, b"a", end, sort_order=DESCENDING).rows == ascending[::-1]


def test_reading_the_last_keys_does_not_scan_the_others() -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(*(put(b"%03d" % number) for number in range(100))))
    flush(machine, base)
    last = ranged(machine, limit=2, sort_order=DESCENDING, without_count=True)
    assert ([row.key for row in last.rows], last.more) == ([b"099", b"098"], True)
    assert base.rows_read == 3, "one extra row is read to set `more`"


def test_delete_whose_previous_rows_exceed_the_response_limit_changes_nothing() -> None:
    machine = empty()
    value = bytes(1 << 20)
    apply(machine, entry(*(put(b"%d" % number, value) for number in range(DELETE_PREV_BYTES_MAX >> 20))))
    revision = machine.revision
    (rejected,) = apply(machine, entry(delete(b"0", b"\0", prev_kv=True)))
    assert isinstance(rejected, Rejected) and str(DELETE_PREV_BYTES_MAX) in rejected.message
    assert machine.revision == revision and machine.get(b"0") is not None
    assert apply(machine, entry(delete(b"0", b"\0"))) == [DeleteResult(revision + 1, 3, ())]


first_entry = partial(entry, level=Level.FIRST)
"""The first releases limit a delete by its size. `mvcc/test_large_deletes.py` tests today's rules."""


def fill(machine: Machine, prefix: bytes, size: int) -> int:
    """Put values of 1 MiB that total about `size` bytes, and return their number."""
    commands = [put(prefix + b"%03d" % number, bytes(1 << 20)) for number in range(size >> 20)]
    apply(machine, first_entry(*commands))
    return len(commands)


@pytest.mark.deep
def test_a_delete_that_would_take_too_much_memory_changes_nothing() -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    count = fill(machine, b"k", DELETE_BYTES_MAX)
    flush(machine, base)
    revision = machine.revision
    for command in (delete(b"k", b"l"), txn(then=[put(b"mark"), delete(b"k", b"l")])):
        (rejected,) = apply(machine, first_entry(command))
        assert isinstance(rejected, Rejected) and rejected.reason == common_pb2.TOO_LARGE
        assert str(DELETE_BYTES_MAX) in rejected.message
        assert (machine.revision, machine.unflushed_bytes, base.scans_open) == (revision, 0, 0)
    assert apply(machine, first_entry(delete(b"k001", b"l"))) == [DeleteResult(revision + 1, count - 1, ())]


@pytest.mark.deep
def test_delete_of_too_many_small_keys_is_also_rejected() -> None:
    machine = empty()
    apply(machine, first_entry(*(put(b"%05d" % number) for number in range(24_000))))
    revision = machine.revision
    (rejected,) = apply(machine, first_entry(delete(b"0", b"\0")))
    assert isinstance(rejected, Rejected) and rejected.reason == common_pb2.TOO_LARGE
    assert machine.revision == revision
    assert apply(machine, first_entry(delete(b"0", b"2"))) == [DeleteResult(revision + 1, 20_000, ())]


@pytest.mark.deep
def test_deletes_of_a_transaction_share_one_size_limit() -> None:
    machine = empty()
    fill(machine, b"a", DELETE_BYTES_MAX // 2)
    fill(machine, b"b", DELETE_BYTES_MAX // 2)
    revision = machine.revision
    halves = [delete(b"a", b"b"), delete(b"b", b"c")]
    nested = [halves[0], txn(then=[halves[1]])]
    single = [*(delete(b"b%03d" % number) for number in range(DELETE_BYTES_MAX >> 21)), halves[0]]
    for deletes in (halves, nested, single):
        (rejected,) = apply(machine, first_entry(txn(then=deletes)))
        assert isinstance(rejected, Rejected) and rejected.reason == common_pb2.TOO_LARGE
        assert machine.revision == revision
    for half in halves:
        (result,) = apply(machine, first_entry(txn(then=[half])))
        assert not isinstance(result, Rejected)


def test_truncated_range_leaves_no_scan_open() -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(*(put(b"%d" % number) for number in range(9))))
    flush(machine, base)
    assert ranged(machine, b"0", b"\0", bytes_max=1 << 20, limit=1).more
    assert base.scans_open == 0
