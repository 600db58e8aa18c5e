"""The space of a removed log segment returns in pieces, and the log does not wait for that."""

import os
import threading
from contextlib import closing

from ostraka_server.replica.disk.directory import releasing, watched_log
from ostraka_server.replica.disk.directory.releasing import PIECE_BYTES
from ostraka_server.replica.disk.directory.watched_log import WatchedLog
from ostraka_server.replica.disk.files_in_use import FilesInUse

SIZE = 4 * PIECE_BYTES


def log_with_a_segment(tmp_path) -> WatchedLog:
    log = WatchedLog(tmp_path / "log", FilesInUse())
    log.create("old", SIZE).close()
    return log


def test_a_segment_is_shortened_in_the_background_and_a_low_disk_waits_for_that(tmp_path, monkeypatch):
    log, may_continue, sizes = log_with_a_segment(tmp_path), threading.Event(), []

    def pause(seconds: float) -> None:
        may_continue.wait()
        sizes.append(os.fstat(observer.fileno()).st_size)

    monkeypatch.setattr(releasing, "block_thread", pause)
    with (tmp_path / "log" / "old").open() as observer:
        log.remove("old")
        assert (log.list(), sizes) == ([], [])

        monkeypatch.setattr(watched_log, "free_bytes", lambda descriptor: may_continue.set() or SIZE)
        with closing(log.create("new", SIZE)):
            assert sizes == [3 * PIECE_BYTES, 2 * PIECE_BYTES, PIECE_BYTES]
    log._held["new"].close()


def test_a_segment_to_which_another_program_has_linked_stays_whole(tmp_path):
    log = log_with_a_segment(tmp_path)
    (tmp_path / "copy").hardlink_to(tmp_path / "log" / "old")
    log.remove("old")
    log._releaser.wait()
    assert (tmp_path / "copy").stat().st_size == SIZE
