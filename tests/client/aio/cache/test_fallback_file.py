"""The fallback file: its stored format, the files that it leaves alone, and processes that share it."""

import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from ostraka._aio.cache import file, file_format
from ostraka._aio.cache.file import Outcome, Saving
from ostraka._aio.cache.file_format import Damaged, Foreign, Unusable
from ostraka._aio.cache.saved import SavedState, merged
from ostraka._protocol.feed.cursor import Cursor
from tests.client.aio.cache.saved_states import KEYS, file_at, save, state
from tests.client.blocking.threads import needs_fork
from tests.repo.sources import ROOT


@pytest.fixture
def fallback(tmp_path):
    return file_at(tmp_path / "settings.cache")


# -- the format


def test_a_file_of_format_1_stays_readable(tmp_path):
    """Never write this file again: it stands for those that applications have on their disks."""
    path = shutil.copy(ROOT / "tests/upgrade/fallback-1/settings.cache", tmp_path)
    saved = file_at(Path(path), (b"settings/", b"settings0")).read()
    assert saved.position == Cursor((b"settings/", b"settings/p"), (12, 2**40), b"settings0", 0xFEDCBA9876543210)
    assert list(saved.entries.values()) == [
        (b"settings/currency", '"€"'.encode(), 2, 9, 3),
        (b"settings/empty", b"", 4, 4, 1),
        (b"settings/page-size", b"6O", 5, 2**40, 2),
        (b"settings/\xff\n", b"\0\xfe\n", 6, 6, 1),
    ]
    assert (saved.invalid, saved.absent, saved.kept) == ({b"settings/page-size"}, set(), set())


def test_every_truncation_and_changed_byte_is_detected():
    data = file_format.encode(state(5, b=3))
    for index in range(len(data)):
        changed = data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :]
        with pytest.raises(Damaged):
            file_format.decode(data[:index], KEYS)
        with pytest.raises(Foreign if index < len(file_format.MAGIC) else Damaged):
            file_format.decode(changed, KEYS)


# -- files that are left alone


def later_format(path: Path) -> None:
    checked = b'{"format": 2}\n'
    path.write_bytes(b"ostraka-cache %08x\n%s" % (zlib.crc32(checked), checked))


def another_range(path: Path) -> None:
    path.write_bytes(file_format.encode(SavedState(Cursor((b"a",), (1,), b"y"), {})))


@pytest.mark.parametrize(
    ("create", "problem"),
    [
        (lambda path: path.write_text("DEBUG = True\n"), "is not a fallback file"),
        (later_format, "format of a later release"),
        (another_range, "another range of keys"),
        (Path.mkdir, "not a regular file"),
        (os.mkfifo, "not a regular file"),
    ],
)
def test_a_foreign_file_is_neither_read_nor_replaced(fallback, create, problem):
    create(fallback.path)
    before = fallback.path.stat()
    for call in (fallback.read, lambda: save(fallback, state(5, b=3))):
        with pytest.raises(Foreign, match=problem):
            call()
    assert os.path.samestat(before, fallback.path.stat()) and len(list(fallback.path.parent.iterdir())) == 1


def test_a_file_of_another_user_is_foreign(fallback, monkeypatch):
    save(fallback, state(5, b=3))
    if os.geteuid() == 0:
        os.chown(fallback.path, 1, 1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 1)
        monkeypatch.setattr(tempfile, "TemporaryFile", lambda dir: open(os.devnull, "rb"))  # noqa: SIM115
    with pytest.raises(Foreign, match="another user"):
        fallback.read()


def test_the_file_works_on_a_share_that_assigns_its_own_owner(fallback, monkeypatch):
    def status_on_share(descriptor: int, fstat=os.fstat) -> os.stat_result:
        fields = list(fstat(descriptor))
        fields[4] = 4242
        return os.stat_result(fields)

    monkeypatch.setattr(os, "fstat", status_on_share)
    for revision in (5, 6):
        save(fallback, state(revision, b=revision))
    assert fallback.read() == state(6, b=6)
    assert sorted(os.listdir(fallback.path.parent)) == ["settings.cache", "settings.cache.lock"]


def test_an_empty_file_counts_as_missing(fallback):
    fallback.path.touch()
    assert (fallback.read(), save(fallback, state(5, b=3)), fallback.read()) == (None, Outcome.DONE, state(5, b=3))


def test_a_file_that_is_too_large_is_neither_read_nor_written(fallback, monkeypatch):
    large = state(5, **dict.fromkeys("bcdefghijk", 3))
    save(fallback, large)
    monkeypatch.setattr(file, "FILE_BYTES_MAX", fallback.size_bytes - 1)
    for call in (fallback.read, lambda: save(fallback, large)):
        with pytest.raises(Unusable, match="larger than"):
            call()
    save(fallback, state(6))
    assert fallback.read() == state(6)


# -- root, in the directory of another user

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


@pytest.fixture
def victim(tmp_path):
    """An empty file of root's, next to the directory `shop`, which belongs to another user."""
    (tmp_path / "shop").mkdir()
    os.chown(tmp_path / "shop", 4242, 4243)
    (tmp_path / "victim").touch()
    return tmp_path / "victim"


@needs_root
@pytest.mark.long
def test_root_gives_its_files_to_the_owner_of_the_directory_and_keeps_using_them(victim):
    fallback = file_at(victim.parent / "shop/settings.cache")
    for revision in (5, 6):
        save(fallback, state(revision, b=revision))
        assert fallback.read() == state(revision, b=revision)
        statuses = [path.stat() for path in fallback.path.parent.iterdir()]
        assert [(each.st_uid, each.st_gid, each.st_mode & 0o777) for each in statuses] == [(4242, 4243, 0o600)] * 2


@needs_root
@pytest.mark.long
@pytest.mark.parametrize("link", [os.symlink, os.link])
@pytest.mark.parametrize("suffix", ["", ".lock", ".partial"])
def test_root_follows_no_link_in_the_directory_of_another_user(victim, link, suffix):
    path = victim.parent / "shop/settings.cache"
    link(victim, f"{path}{suffix}")
    with suppress(Foreign, OSError):
        save(file_at(file.resolved(path)), state(5, b=5))
    assert (victim.stat().st_uid, victim.read_bytes()) == (0, b"")
    assert sorted(os.listdir(victim.parent)) == ["shop", "victim"]


def test_a_link_of_the_same_user_is_followed(tmp_path):
    (tmp_path / "link").symlink_to("target")
    save(file_at(file.resolved(tmp_path / "link")), state(5, b=5))
    assert file_at(tmp_path / "target").read() == state(5, b=5)


# -- several writers


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (state(5, b=3, c=4), state(9, b=8), state(9, b=8)),
        (state(9, 2, b=9, x=2), state(5, 7, b=4, c=5, y=7), state(9, 7, b=9, y=7)),
        (state(5, b=5), state(9, b=3, kept="b"), state(9, b=5, kept="b")),
        (state(5, b=5), state(9, b=3), state(9, b=3)),
        (state(5, b=5), state(9, b=9, invalid="b", absent="b"), state(9, b=5, kept="b")),
        (state(5), state(9, b=9, invalid="b"), state(9, b=9, invalid="b", absent="b")),
        (state(5, b=5, invalid="b"), state(9, b=9, invalid="b"), state(9, b=9, invalid="b")),
    ],
    ids=[
        "one is older",
        "each is ahead in one shard",
        "one has missed the last valid value",
        "a recovery has lost a value",
        "one has missed the only valid value",
        "one has seen the key absent",
        "neither has a valid state",
    ],
)
def test_the_order_of_two_writers_does_not_matter(tmp_path, first, second, expected):
    for name, states in {"forward": (first, second), "backward": (second, first)}.items():
        fallback = file_at(tmp_path / name)
        for each in states:
            save(fallback, each)
        assert fallback.read().has_same_keys_and_values(expected)
    assert merged(first, second) == merged(second, first) == expected


def test_a_state_with_the_lower_revision_keeps_the_changes_of_its_revisions_ahead(fallback):
    late = state(5, b=9, c=2)  # The transaction at revision 9 has put "b" and deleted "d".
    late = replace(late, position=late.position.with_ahead([(b"a", b"z", 8, 9)]))
    other = state(7, b=3, c=7, d=4, e=6)
    expected = replace(state(7, b=9, c=7, e=6), position=other.position.with_ahead(late.position.ahead))
    assert merged(late, other) == merged(other, late) == expected
    save(fallback, late)
    assert fallback.read() == late


def test_another_cluster_replaces_the_file_only_once_it_has_had_a_key(fallback):
    save(fallback, state(9, b=9))
    save(fallback, state(1, cluster=8))
    assert fallback.read() == state(9, b=9)
    save(fallback, state(2, cluster=8, c=2))
    assert fallback.read() == state(2, cluster=8, c=2)


def test_a_change_that_another_process_has_saved_is_not_written_again(fallback):
    save(fallback, state(5, b=5))
    assert save(fallback, state(5, b=5), goal=state(5).position) is Outcome.DONE
    assert save(fallback, state(6, b=6), goal=state(5).position) is Outcome.RECENT
    assert fallback.read() == state(5, b=5)


def test_a_second_thread_does_not_wait_for_the_first(fallback):
    def build() -> SavedState:
        assert save(file_at(fallback.path), state(6, b=6)) is Outcome.BUSY
        return state(5, b=5)

    fallback.save(Saving(state(5).position, build, None, has_had_keys=True, current_ms=0))
    assert fallback.read() == state(5, b=5)


WRITER = """
import itertools, pathlib, sys
from tests.client.aio.cache.saved_states import file_at, save, state
fallback = file_at(pathlib.Path(sys.argv[1]))
for revision in itertools.count(int(sys.argv[2])):
    save(fallback, state(revision, b=revision, c=revision))
    print(flush=True)
"""


@needs_fork
@pytest.mark.deep
def test_writers_that_are_killed_leave_a_whole_file_that_never_goes_back(fallback):
    save(fallback, state(1, b=1, c=1))
    chance = random.Random(1)
    latest = 1
    for _ in range(2):
        command = [sys.executable, "-c", WRITER, fallback.path]
        writers = [subprocess.Popen([*command, str(latest)], cwd=ROOT, stdout=subprocess.PIPE) for _ in range(3)]
        for writer in writers:
            with writer:
                for _ in range(chance.randrange(50, 100)):
                    assert writer.stdout.readline()
                    saved = fallback.read()
                    (revision,) = saved.position.revisions
                    assert revision >= latest and saved == state(revision, b=revision, c=revision)
                    latest = revision
                writer.send_signal(signal.SIGKILL)

    assert save(fallback, state(10**9, b=10**9)) is Outcome.DONE
    assert sorted(os.listdir(fallback.path.parent)) == ["settings.cache", "settings.cache.lock"]
