"""A version above 8 KiB that is overwritten before its flush goes to the table `version` instead of a block."""

from contextlib import closing

import pytest

from ostraka_server.replica.disk.store import DamagedStore
from tests.server.rules.machine.commands import compact, put
from tests.server.rules.machine.mvcc.change_model import ALWAYS, NEVER, allow_by_key, large_replica

LIMIT = 8 << 10
VALUES = [b"a" * (LIMIT + 1), b"b" * LIMIT, b"c" * 50_000, b"current"]
REVISIONS = range(2, 6)


@pytest.fixture
def replica():
    replica = large_replica()
    for value in VALUES:
        replica.apply(put(b"key", value))
    replica.flush()
    replica.restart()
    with closing(replica.store):
        yield replica


def column(replica, query):
    return [value for (value,) in replica.store._reader.execute(query)]


def test_only_a_version_above_the_limit_is_appended(replica):
    assert column(replica, "SELECT value FROM version") == [VALUES[0], *VALUES[2:]]
    blocks = b"".join(column(replica, "SELECT block FROM past"))
    assert [value for value in VALUES if value in blocks] == [VALUES[1]]


def test_it_is_read_at_its_revision(replica):
    rows = [replica.store.get_at(b"key", revision) for revision in REVISIONS]
    assert [(row.version, row.value) for row in rows] == list(enumerate(VALUES, 1))
    assert (replica.store.get(b"key"), replica.store.rows) == (rows[-1], 1)


@pytest.mark.parametrize("is_scrubbing", [False, True])
@pytest.mark.parametrize("by_key", [ALWAYS, NEVER])
def test_a_watch_receives_it_once(replica, monkeypatch, by_key, is_scrubbing):
    allow_by_key(monkeypatch, by_key)
    replica.store.begin_scrub(even_if_small=is_scrubbing)
    expected = list(zip(REVISIONS, VALUES, [None, *VALUES[:-1]], strict=True))
    for first, revision in enumerate(REVISIONS):
        changes = replica.changes(revision - 1)
        assert [(at, row[1], previous and previous[1]) for at, _, row, previous in changes] == expected[first:]


@pytest.mark.parametrize("damage", ["UPDATE version SET value = x'00'", "DELETE FROM version", "DELETE FROM held"])
def test_it_is_verified(replica, damage):
    replica.store.verify()
    replica.store._writer.execute(f"{damage} WHERE id = 1")
    with pytest.raises(DamagedStore):
        replica.store.verify()


@pytest.mark.parametrize(("revision", "kept"), [(2, [0, 2, 3]), (4, [2, 3]), (6, [3])])
def test_it_is_kept_until_compaction_has_passed_its_end(replica, monkeypatch, revision, kept):
    monkeypatch.setattr("ostraka_server.replica.disk.store.sweeping.GARBAGE_SHARE", -1)
    replica.apply(put(b"other", b""))
    replica.apply(compact(revision))
    replica.flush()
    replica.reclaim()

    assert column(replica, "SELECT value FROM version WHERE length(value)") == [VALUES[each] for each in kept]
    assert replica.store.get_at(b"key", revision).value == VALUES[kept[0]]
    replica.store.verify()
