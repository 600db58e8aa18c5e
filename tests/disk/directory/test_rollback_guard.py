"""How an old copy of a directory is told."""

from __future__ import annotations

from pathlib import Path

import pytest

from ostraka_server.disk.directory.data_directory import DirectoryRefused
from ostraka_server.disk.directory.rollback_guard import FILE, RollbackGuard, load, save
from ostraka_server.paxos.formation import PeerRejected


def test_a_log_that_was_seen_further_is_refused_and_stays_so() -> None:
    guard = RollbackGuard("n1", {"n2": 5})
    for sequence in (5, 6, 6, 9):
        guard.record_peer_sequence("n2", sequence)
    for _ in range(2):
        with pytest.raises(PeerRejected, match="ends at sequence number 8, but had already reached 9"):
            guard.record_peer_sequence("n2", 8)
    guard.record_peer_sequence("n3", 1)
    assert guard.seen == {"n2": 9, "n3": 1}


def test_a_node_of_which_more_was_seen_refuses_its_own_directory() -> None:
    guard = RollbackGuard("n1", {})
    guard.check_own(0, 0, Path("data"))
    guard.record_own_sequence("n2", 8)
    guard.record_own_sequence("n3", 4)
    guard.check_own(8, 8, Path("data"))
    record_own_sequence = (
        r"data is an old copy: its log ends at sequence number 7, but node n2 has seen 8.*ostraka node replace"
    )
    with pytest.raises(DirectoryRefused, match=record_own_sequence):
        guard.check_own(7, 9, Path("data"))


def test_a_node_hears_of_new_batches_only_once_it_has_told_what_it_saw_before() -> None:
    guard = RollbackGuard("n1", {})
    guard.record_own_sequence("n2", 7)
    assert [guard.sequence_to_report(node, 7, 9) for node in ("n2", "n3")] == [9, 7]
    guard.record_own_sequence("n2", 9)
    guard.check_own(7, 9, Path("data"))
    guard.record_own_sequence("n2", 10)
    with pytest.raises(DirectoryRefused, match="ends at sequence number 9"):
        guard.check_own(7, 9, Path("data"))


def test_what_was_seen_is_kept_over_restarts(tmp_path: Path) -> None:
    assert load(tmp_path) == {}
    save(tmp_path, {"n2": 9, "n3": 1})
    assert load(tmp_path) == {"n2": 9, "n3": 1}


@pytest.mark.parametrize(
    "content",
    [
        b"", b"[]", b'{"n2": "x"}', b'{"n2": null}', b"\xff", b'{"n2": Infinity}', b'{"n2": -1}',
        b'{"n2": 18446744073709551616}', b'{"\\ud800": 1}', b"[" * 100_000,
    ],
)  # fmt: skip
def test_what_cannot_be_read_is_no_sighting(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    assert load(tmp_path) == {}
