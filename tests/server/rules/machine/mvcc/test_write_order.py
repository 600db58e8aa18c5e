"""The history of a pinned shard has the order of each transaction's writes."""

from functools import partial
from itertools import product
from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.base.values import ORDER_KEY
from ostraka_server.replica.disk.store import past
from ostraka_server.rules.machine import ChangePage, ChangeQuery, ScanBudget, find_order, with_orders, write_indexes
from ostraka_server.rules.machine.mvcc import deleting
from tests.server.rules.machine.bases import stored_at
from tests.server.rules.machine.commands import compact, delete, put, txn
from tests.server.rules.machine.mvcc.change_model import Replica, large_replica
from tests.server.rules.machine.txn.staging import commit, resolve, stage

PIN = Command(pin={"key": b"\0"})
KEYS = [bytes([letter]) for letter in b"abcdefghijkl"]


def ranked(page: ChangePage) -> list[tuple[int, int, bytes]]:
    return [(each[0], index, each[1]) for each, index in zip(page.changes, write_indexes(page), strict=True)]


def replayed(replica, after, start=b"\0", end=None, *, bytes_max=1 << 20, between_steps=lambda: None):
    """Return the revision and the key of each later change, in the order of the writes."""
    query, found = ChangeQuery(start, end, after, replica.machine.revision, write_order=True), []
    while query.after < query.through:
        scan = replica.machine.scan_changes(query, bytes_max)
        while (page := scan.advance(ScanBudget(1))) is None:
            between_steps()
        found += ranked(page)
        query = query._replace(after=page.through, from_key=page.next_key)
    return [(revision, key) for revision, _, key in sorted(found)]


def random_writes(random, existing):
    """Return valid writes and the keys that they change, in order, and update the set of existing keys."""
    low, high = sorted(random.sample(range(len(KEYS) + 1), 2))
    deletable, others = KEYS[low:high], KEYS[:low] + KEYS[high:]
    writes = [put(key) for key in random.sample(others, min(len(others), random.randrange(5)))]
    for _ in range(random.randrange(4)):
        first, last = sorted(random.choices(deletable, k=2))
        writes.append(delete(first, last + b"\0" if first < last else b""))
    random.shuffle(writes)
    changed = []
    for write in writes:
        if write.HasField("put"):
            changed.append(write.put.key)
            existing.add(write.put.key)
        else:
            end = write.delete.range_end or write.delete.key + b"\0"
            changed += (deleted := sorted(key for key in existing if write.delete.key <= key < end))
            existing -= set(deleted)
    return writes, changed


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(6))
def test_the_order_outlasts_flushes_restarts_and_compactions(seed, monkeypatch):
    monkeypatch.setattr(deleting, "STEP_KEYS", 2 if seed % 2 else 100)
    monkeypatch.setattr(past, "MERGED_ROWS_MAX", 50)
    random, replica, existing, history, oldest = Random(seed), Replica(), set(), [], 2
    replica.apply(PIN)
    for _ in range(60):
        writes, changed = random_writes(random, existing)
        match random.randrange(4):
            case 0:
                replica.apply(txn(then=[*writes[:1], txn(then=writes[1:3]), *writes[3:]]))
            case 1 if writes:
                replica.apply(resolve(*replica.apply(stage(*writes))))
            case 2 if writes:
                replica.apply(commit(*writes))
            case _:
                replica.apply(txn(then=writes))
        machine, revision = replica.machine, replica.machine.revision
        history += [(revision, key) for key in changed]
        last = machine.last_changes()
        page = ChangePage([each for each in last if each[1] != ORDER_KEY], revision)
        page = with_orders(ChangeQuery(b"\0", None, 0, revision, write_order=True), page, partial(find_order, last))
        assert [key for *_, key in sorted(ranked(page))] == changed
        for key, is_put in product(KEYS, (False, True)) if machine.large_changes else ():
            query = ChangeQuery(key, key + b"\0", 0, revision, puts=is_put, deletes=not is_put)
            is_recorded = any(each.unchanged_through(query) < revision for each in machine.large_changes)
            assert is_recorded == any(each[1] == key and bool(each[2]) == is_put for each in last)
        if random.random() < 0.1 and revision > oldest:
            replica.apply(compact(oldest := random.randint(oldest + 1, revision)))
        random.choice([replica.flush_step, replica.flush, replica.restart, replica.reclaim])()
        after, (start, end) = random.randint(oldest - 1, max(oldest - 1, revision)), sorted(random.sample(KEYS, 2))
        options = {"bytes_max": random.choice([1, 700, 1 << 20]), "between_steps": replica.flush_step}
        expected = [(each, key) for each, key in history if each > after and start <= key < end]
        assert replayed(replica, after, start, end, **options) == expected


def test_a_narrow_watch_skips_the_orders_between_its_revisions(monkeypatch):
    replica, reads = large_replica(), []
    swap = txn(then=[put(b"b"), put(b"a")])
    replica.apply(PIN, swap, *(txn(then=[put(b"y"), put(b"x")]) for _ in range(1000)), swap)
    replica.flush()
    original = replica.store.past_changed
    monkeypatch.setattr(replica.store, "past_changed", lambda *given: reads.append(given[0]) or original(*given))
    assert replayed(replica, 1, b"a", b"c") == [(2, b"b"), (2, b"a"), (1003, b"b"), (1003, b"a")]
    assert reads.count(ORDER_KEY) <= 3


@pytest.mark.parametrize(
    ("level", "is_pinned", "keys", "orders"),
    [(HIGHEST, True, b"ba", 1), (HIGHEST, True, b"ab", 0), (HIGHEST, False, b"ba", 0), (Level.ETCD, True, b"ba", 0)],
)
def test_an_order_is_stored_only_if_needed_is_never_read_as_a_row_and_is_reclaimed(level, is_pinned, keys, orders):
    replica = Replica(level=level)
    replica.apply(*[PIN] * is_pinned, txn(then=[put(bytes([key])) for key in keys]), put(b"c"))
    replica.flush()
    assert replica.store.past_rows == orders
    assert [stored_at(replica.store, revision).count(b"", None) for revision in (1, 2, 3)] == [0, 2, 3]
    replica.apply(compact(3))
    replica.flush()
    replica.reclaim()
    assert replica.store.past_rows == 0
