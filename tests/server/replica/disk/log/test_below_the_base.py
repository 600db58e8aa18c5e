"""Tests that entries which a snapshot already covers are not held, because a restart would not recover them either."""

import pytest

from ostraka_server.base.values import Ballot
from ostraka_server.replica.disk.log import AcceptorLog, LogConfig
from tests.server.replica.disk.log.memory import MemoryDirectory


@pytest.mark.parametrize("is_pending", [False, True])
def test_only_entries_above_the_base_are_held(is_pending):
    log, ballot = AcceptorLog.open(MemoryDirectory(), b"owner", LogConfig(segment_bytes=256 << 10)), Ballot(1, 2, 3)
    if not is_pending:
        log.truncate(1, 5)
    for slot in (5, 6):
        log.accept(1, slot, ballot, b"entry")
    log.truncate(1, 5)
    log.flush()
    assert log.held(1).entries == 1
