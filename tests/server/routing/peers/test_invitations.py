"""An empty node that a formation lists joins it at the right stage, unless it has found a running cluster."""

import pytest

from ostraka_server.routing.peers.admission.hellos import parse
from ostraka_server.rules.paxos.formation import FormationStage
from tests.server.routing.peers.hellos import FOUNDERS, Greeter, hello_of, identity


def invitation(stage):
    """Return the greeting of n2, which has recorded the founders n1 to n3."""
    hello = hello_of(FOUNDERS[1])
    hello.stage = stage
    return parse(hello)


@pytest.mark.parametrize(
    ("theirs", "has_found_cluster", "expected"),
    [
        (FormationStage.RECORDED, False, FormationStage.RECORDED),
        (FormationStage.RECORDED, True, FormationStage.FORMATTED),
        # A cluster is formed only after every founder has recorded the list, so this directory is an old copy.
        (FormationStage.STARTED, False, FormationStage.FORMATTED),
    ],
)
def test_the_stage_that_an_invited_node_records(theirs, has_found_cluster, expected):
    standing = Greeter(FOUNDERS[0], FormationStage.FORMATTED).handshake.standing
    if has_found_cluster:
        standing.receive_greeting(parse(hello_of(identity(7), founders=(identity(7),))))

    standing.receive_greeting(invitation(theirs))
    assert standing.announcement.stage is expected
