"""The fallback file: its stored format, the files that it leaves alone, and processes that share it."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import zlib
from pathlib import Path

import pytest

from ostraka._cache import file, file_format
from ostraka._cache.file import FallbackFile, Outcome, Saving
from ostraka._cache.file_format import Damaged, Foreign, Unusable
from ostraka._cache.saved import SavedState, merged
from ostraka._feed.cursor import Cursor
from tests.client.sync.threads import needs_fork
from tests.client.watches.saved_states import KEYS, save, state
from tests.repo.sources import ROOT


@pytest.fixture
def fallback(tmp_path):
    return FallbackFile(tmp_path / "settings.cache", KEYS)


# -- the format


def test_a_file_of_format_1_stays_readable(tmp_path):
    """Never write this file again: it stands for those that applications have on their disks."""
    path = shutil.copy(ROOT / "tests/upgrade/fallback-1/settings.cache", tmp_path)
    saved = FallbackFile(Path(path), (b"settings/", b"settings0")).read()
    assert saved.position == Cursor((b"settings/", b"settings/p"), (12, 2**40), b"settings0", 0xFEDCBA9876543210)
    assert list(saved.entries.values()) == [
        (b"settings/currency", '"€"'.encode(), 2, 9, 3),
        (b"settings/empty", b"", 4, 4, 1),
        (b"settings/page-size", b"6O", 5, 2**40, 2),
        (b"settings/\xff\n", b"\0\xfe\n", 6, 6, 1),
    ]
    assert saved.invalid == {b"settings/page-size"}


def test_every_truncation_and_changed_byte_is_detected():
    data = file_format.encode(state(5, b=3), written_ms=0)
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
    path.write_bytes(file_format.encode(SavedState(Cursor((b"a",), (1,), b"y"), {}), written_ms=0))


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
def test_a_foreign_file_is_neither_read_nor_replaced_nor_deleted(fallback, create, problem):
    create(fallback.path)
    before = fallback.path.stat()
    for call in (fallback.read, lambda: save(fallback, state(5, b=3))):
        with pytest.raises(Foreign, match=problem):
            call()
    fallback.delete()
    assert os.path.samestat(before, fallback.path.stat()) and len(list(fallback.path.parent.iterdir())) == 1


def test_a_file_of_another_user_is_foreign(fallback, monkeypatch):
    save(fallback, state(5, b=3))
    if os.geteuid() == 0:
        os.chown(fallback.path, 1, 1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(Foreign, match="another user"):
        fallback.read()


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


# -- several writers


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (state(5, b=3, c=4), state(9, b=8), state(9, b=8)),
        (state(9, 2, b=9, x=2), state(5, 7, b=4, c=5, y=7), state(9, 7, b=9, y=7)),
        (state(5, b=5), state(9, b=3), state(9, b=5)),
        (state(5, b=5), state(9, b=9, c=8, invalid="bc"), state(9, b=5, c=8, invalid="c")),
    ],
    ids=["one is older", "each is ahead in one shard", "one has missed the last valid value", "one has no valid value"],
)
def test_the_order_of_two_writers_does_not_matter(tmp_path, first, second, expected):
    for name, states in {"forward": (first, second), "backward": (second, first)}.items():
        fallback = FallbackFile(tmp_path / name, KEYS)
        for each in states:
            save(fallback, each)
        assert fallback.read().has_same_keys_and_values(expected)
    assert merged(first, second) == merged(second, first) == expected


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
        assert save(FallbackFile(fallback.path, KEYS), state(6, b=6)) is Outcome.BUSY
        return state(5, b=5)

    fallback.save(Saving(state(5).position, build, None, has_had_keys=True))
    assert fallback.read() == state(5, b=5)


WRITER = """
import itertools, pathlib, sys
from tests.client.watches.saved_states import KEYS, FallbackFile, save, state
fallback = FallbackFile(pathlib.Path(sys.argv[1]), KEYS)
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
