"""Blocks of old row versions store lease ids in an optional last column."""

from zlib import crc32

import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import END, Delta, MachineState
from ostraka_server.replica.disk.store import DamagedStore, MemoryFactory, Owner, Store, blocks
from ostraka_server.replica.disk.store.verification import verify
from tests.server.past_rows import PastRow

PLAIN = [PastRow(b"a", b"one", 2, 3, 2, 0, 5), PastRow(b"bb", b"", 4, 4, 1, 0, 6)]
LEASED = [PLAIN[0], PLAIN[1]._replace(lease=2**64 - 2)]

RELEASED_BLOCK = (
    b"".join(number.to_bytes(8) for number in (2, 4, 3, 4, 2, 1, 5, 6))
    + b"".join(length.to_bytes(4) for length in (1, 2, 3, 0))
    + b"abbone"
)
"""`PLAIN` as the releases store it: create revisions, mod revisions, versions, end revisions, lengths and texts."""


def test_a_block_without_leases_has_the_bytes_and_the_crc_of_the_releases():
    numbers = (6).to_bytes(8) * 2 + (2).to_bytes(4) * 2
    assert blocks.encode(6, PLAIN) == (6, b"bb", 6, 2, RELEASED_BLOCK, crc32(b"bb" + numbers + RELEASED_BLOCK))


def test_a_lease_appends_a_column_to_the_block():
    cells = blocks.encode(6, LEASED)
    assert cells[4] == RELEASED_BLOCK + bytes(8) + (2**64 - 2).to_bytes(8)
    assert list(blocks.Block(cells, "store").rows()) == LEASED


def test_merging_runs_with_and_without_the_column_keeps_the_leases():
    store = Store.open(MemoryFactory(), Owner("c", "n1", 1))
    rows = [PastRow(b"k", b"", 2, slot + 1, slot, slot % 3 and slot, slot + 2) for slot in range(1, 13)]
    for slot, row in enumerate(rows, 1):
        store.write(Delta({}, [row], {}, MachineState(slot, row.end_revision, bytes(16), HIGHEST)))
    assert store._writer.execute("SELECT count(*) FROM past").fetchone()[0] < 4
    assert [store.get_at(b"k", row.mod_revision) for row in rows] == [row[:END] for row in rows]


@pytest.mark.parametrize(
    "damage",
    [lambda block: block[:-1] + b"\xff", lambda block: block[:-1], lambda block: block[:-16], lambda block: block * 2],
    ids=["flipped bit", "truncated", "removed", "extended"],
)
def test_damage_to_the_column_is_detected_by_reads_and_by_verification(damage):
    store = Store.open(MemoryFactory(), Owner("c", "n1", 1))
    store.write(Delta({}, LEASED, {}, MachineState(1, 6, bytes(16), HIGHEST)))
    (block,) = store._writer.execute("SELECT block FROM past").fetchone()
    store._writer.execute("UPDATE past SET block = ?", (damage(block),))
    with pytest.raises(DamagedStore):
        store.past_changed(b"a", None, 1, 6, None)
    with pytest.raises(DamagedStore):
        store.get_at(b"bb", 4)
    with pytest.raises(DamagedStore):
        verify(store._reader, "store")
