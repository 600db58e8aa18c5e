"""The space that a store's upkeep needs, and what happens if it meets a full disk or damage."""

from contextlib import closing

import pytest

from ostraka_server.disk.store import (
    DamagedStore,
    DiskFull,
    FileFactory,
    MemoryFactory,
    child_bytes,
    copy_for_child,
    sweeping,
)
from ostraka_server.levels import Level
from ostraka_server.values import Delta
from tests.disk.store.filled_stores import OWNER, filled


@pytest.mark.scaled
@pytest.mark.parametrize("level", [Level.FIRST, Level.INDEXED_STORE])
@pytest.mark.parametrize("start", [b"4001", b"5", b"5900"])
def test_the_estimate_of_a_childs_size_is_a_close_upper_bound(tmp_path, start, level):
    factory, image = FileFactory(tmp_path / "parent"), FileFactory(tmp_path / "child").begin()
    with closing(filled(factory, level)) as store:
        copy_for_child(factory, 1, image, OWNER._replace(group=2), start)
        assert image.size <= child_bytes(factory, start) <= image.size + store.used_bytes // 5


@pytest.mark.deep
def test_a_conversion_that_finds_the_disk_full_changes_nothing_and_can_be_repeated():
    with closing(filled(MemoryFactory(), Level.FIRST)) as store:
        store.write(Delta({}, (), {}, store.state()._replace(applied_slot=2, level=Level.INDEXED_STORE)))
        store._writer.execute("PRAGMA max_page_count = 1")
        with pytest.raises(DiskFull):
            all(store.convert(100) for _ in range(2000))
        assert store.is_converting and store.count(b"", None)[0] == 2000
        store._writer.execute("PRAGMA max_page_count = 100000")
        while store.convert(100):
            pass
        assert store.count(b"", None)[0] == 2000


@pytest.mark.scaled
@pytest.mark.parametrize(("key", "garbage_share"), [(b"\0", -1), (b"\xff", 1)], ids=["compacted", "foreign"])
def test_a_sweep_does_not_mistake_a_row_with_a_corrupted_key_for_garbage(monkeypatch, key, garbage_share):
    monkeypatch.setattr(sweeping, "GARBAGE_SHARE", garbage_share)
    with closing(filled(MemoryFactory())) as store:
        store._writer.execute("UPDATE version SET key = ? WHERE id = 1", (key,))
        store.delete_outside(b"", b"5", 2000)
        with pytest.raises(DamagedStore):
            store.sweep(2, b"", b"5", 100)
