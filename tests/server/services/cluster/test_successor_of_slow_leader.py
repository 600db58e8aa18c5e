"""A slow leader does not hand its shard to a voter that would serve it worse."""

import pytest

from ostraka_server.rules.membership.successors import Candidate, Ranking
from ostraka_server.services.cluster.slow_node import _is_able
from ostraka_server.wire.membership_pb2 import Notice, Notices
from tests.server.routing.peers.hellos import DIRECTORY


@pytest.mark.parametrize(
    ("trouble", "without_faster_disk", "with_faster_disk"),
    [
        ({}, True, True),
        ({"is_slow": True}, False, True),
        ({"is_stopping": True}, False, False),
        ({"has_lost_files": True}, False, False),
        ({"free_bytes": 0}, False, False),
    ],
    ids=str,
)
def test_only_a_fit_voter_takes_over(trouble, without_faster_disk, with_faster_disk):
    voter = Candidate(DIRECTORY.named("n2"), "", Notices(**{"free_bytes": 1 << 30} | trouble), Notice())
    ranking = Ranking(DIRECTORY, [voter], leader=None)
    assert _is_able(voter, ranking, has_faster_disk=False) == without_faster_disk
    assert _is_able(voter, ranking, has_faster_disk=True) == with_faster_disk
