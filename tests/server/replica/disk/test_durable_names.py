"""A change of a name in the data directory is synced after the contents, and before the call returns."""

import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from ostraka_server.base import file_system
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.replica.disk.store import FileFactory, Owner, Store

type Synced = list[bytes | set[str]]


@pytest.fixture
def synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Synced:
    """The contents that each sync has made durable: the bytes of a file, or the names in the directory."""
    found: Synced = []

    def sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        path = next(each for each in (tmp_path, *tmp_path.iterdir()) if os.path.samestat(each.stat(), status))
        found.append(set(os.listdir(path)) if path == tmp_path else path.read_bytes())

    monkeypatch.setattr(file_system, "sync", sync)
    return found


def test_a_replaced_file_is_synced_before_its_name(tmp_path: Path, synced: Synced) -> None:
    HeldDirectory(tmp_path).write_atomically("identity.json", "text")
    assert synced == [b"text", {"identity.json"}]


@pytest.mark.parametrize(("end", "names"), [(FileFactory.remove, 0), (FileFactory.set_aside, 1)])
def test_a_store_that_was_removed_or_set_aside_cannot_return(
    tmp_path: Path, synced: Synced, end: Callable[[FileFactory], None], names: int
) -> None:
    factory = FileFactory(tmp_path / "group-1.db")
    with closing(Store.open(factory, Owner("dev", "n1", 1))):
        pass
    synced.clear()

    end(factory)
    assert synced[-1] == set(os.listdir(tmp_path))
    assert len(synced[-1]) == names and "group-1.db" not in synced[-1]


def test_an_error_names_the_whole_path(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as raised:
        HeldDirectory(tmp_path).stat("identity.json")
    assert raised.value.filename == str(tmp_path / "identity.json")
