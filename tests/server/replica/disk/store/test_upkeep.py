"""The space that a store's upkeep needs, and what happens if it meets a full disk or damage."""

from contextlib import closing

import pytest

from ostraka_server.replica.disk.store import (
    DamagedStore,
    FileFactory,
    MemoryFactory,
    child_bytes,
    copy_for_child,
    sweeping,
)
from tests.server.replica.disk.store.filled_stores import OWNER, filled


@pytest.mark.scaled
@pytest.mark.parametrize("start", [b"4001", b"5", b"5900"])
def test_the_estimate_of_a_childs_size_is_a_close_upper_bound(tmp_path, start):
    factory, image = FileFactory(tmp_path / "parent"), FileFactory(tmp_path / "child").begin()
    with closing(filled(factory)) as store:
        copy_for_child(factory, 1, image, OWNER._replace(group=2), start)
        assert image.size <= child_bytes(factory, start) <= image.size + store.used_bytes // 5


@pytest.mark.scaled
@pytest.mark.parametrize(("key", "garbage_share"), [(b"\0", -1), (b"\xff", 1)], ids=["compacted", "foreign"])
def test_a_sweep_does_not_mistake_a_row_with_a_corrupted_key_for_garbage(monkeypatch, key, garbage_share):
    monkeypatch.setattr(sweeping, "GARBAGE_SHARE", garbage_share)
    with closing(filled(MemoryFactory())) as store:
        store._writer.execute("UPDATE version SET key = ? WHERE id = 1", (key,))
        store.garbage.delete_outside(b"", b"5", 2000)
        with pytest.raises(DamagedStore):
            store.garbage.sweep(2, b"", b"5", 100)
