"""Tests of the detection of a data directory that was restored from an old copy."""

from pathlib import Path

import pytest

from ostraka_server.replica.disk.directory.data_directory import DirectoryRefused
from ostraka_server.replica.disk.directory.rollback_guard import FILE, RollbackGuard, load, save
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.rules.paxos.formation import PeerRejected


def test_peer_whose_log_went_back_is_rejected_every_time() -> None:
    guard = RollbackGuard("n1", {"n2": 5})
    for sequence in (5, 6, 6, 9):
        guard.record_peer_sequence("n2", sequence)
    for _ in range(2):
        with pytest.raises(PeerRejected, match="ends at sequence number 8, but had already reached 9"):
            guard.record_peer_sequence("n2", 8)
    guard.record_peer_sequence("n3", 1)
    assert guard.seen == {"n2": 9, "n3": 1}


def test_node_rejects_its_own_directory_if_a_peer_has_seen_a_longer_log() -> None:
    guard = RollbackGuard("n1", {})
    guard.check_own(0, 0, Path("data"))
    guard.record_own_sequence("n2", 8)
    guard.record_own_sequence("n3", 4)
    guard.check_own(8, 8, Path("data"))
    expected = r"data is an old copy: its log ends at sequence number 7, but node n2 has seen 8.*ostraka node replace"
    with pytest.raises(DirectoryRefused, match=expected):
        guard.check_own(7, 9, Path("data"))


def test_peer_learns_of_new_batches_only_after_reporting_what_it_saw_before() -> None:
    guard = RollbackGuard("n1", {})
    guard.record_own_sequence("n2", 7)
    assert [guard.sequence_to_report(node, 7, 9) for node in ("n2", "n3")] == [9, 7]
    guard.record_own_sequence("n2", 9)
    guard.check_own(7, 9, Path("data"))
    guard.record_own_sequence("n2", 10)
    with pytest.raises(DirectoryRefused, match="ends at sequence number 9"):
        guard.check_own(7, 9, Path("data"))


def test_seen_sequences_survive_a_restart(tmp_path: Path) -> None:
    assert load(tmp_path) == {}
    save(HeldDirectory(tmp_path), {"n2": 9, "n3": 1})
    assert load(tmp_path) == {"n2": 9, "n3": 1}


@pytest.mark.parametrize(
    "content",
    [
        b"", b"[]", b'{"n2": "x"}', b'{"n2": null}', b"\xff", b'{"n2": Infinity}', b'{"n2": -1}',
        b'{"n2": 18446744073709551616}', b'{"\\ud800": 1}', b"[" * 100_000,
    ],
)  # fmt: skip
def test_unreadable_file_is_treated_as_empty(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    assert load(tmp_path) == {}
