"""A split waits only for the disks on which its new store will be written."""

from types import SimpleNamespace

import pytest

from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.hosting.waiting_copies import WaitingCopies
from ostraka_server.wire.membership_pb2 import Notices
from tests.rigs.clocks import ManualClock

CHILD_BYTES = 1000


@pytest.mark.parametrize(
    ("is_voter", "has_lost_files", "lacking_bytes"), [(True, False, CHILD_BYTES), (False, False, 0), (True, True, 0)]
)
def test_a_full_disk_counts_only_on_a_voter_that_has_its_files(is_voter, has_lost_files, lacking_bytes):
    clock = ManualClock()
    board = NoticeBoard(clock)
    board.post(1, Notices(free_bytes=CHILD_BYTES))
    board.post(2, Notices(free_bytes=0, has_lost_files=has_lost_files))
    voters = {1: "n1", 2: "n2"} if is_voter else {1: "n1"}
    group = SimpleNamespace(id=1, voters=voters, machine=SimpleNamespace(unflushed_bytes=0))
    hosted = SimpleNamespace(group=group, history_bytes=0, store_bytes=2 * CHILD_BYTES)
    reserve = SimpleNamespace(segment_bytes=0, needed_bytes=0)

    copies = WaitingCopies({1: hosted}, reserve, SimpleNamespace(names={1: "n1", 2: "n2"}), board, clock)
    assert copies.request_split(hosted, CHILD_BYTES) == lacking_bytes
