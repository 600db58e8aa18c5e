"""Tests that retransmission restores service promptly after messages were lost."""

from ostraka_server.rules.paxos import PaxosConfig
from tests.server.rules.paxos.script import play

LEADER_WITHIN_ELECTION_TIMEOUTS = 10
"""The simulator's time limit for a healed group."""


def test_a_leader_whose_accepts_were_lost_serves_soon_after_healing() -> None:
    """Regression test for a liveness bug that the simulator found (seed 910361 at commit a54daa1).

    Two followers have accepted many entries, but do not know that they are decided. One becomes the leader with the
    other's promise, and proposes all of them again. That Accept is lost, and then the partition heals permanently.
    """
    script = play("""
        group 3 heartbeat_s=0.3 accept_bytes=1
        elapse 850 delivering
        fill 1 30

        cut 1 | 2 3
        timeout 3
        deliver PrePrepare
        deliver PrePromise
        deliver Prepare
        deliver Promise
        drop Accept
        heal
    """)
    leader = script.group.members[3].up
    assert leader.leadership and len(leader.leadership.pending) == 31, "expected the adopted entries and the barrier"
    script.group.elapse(LEADER_WITHIN_ELECTION_TIMEOUTS * PaxosConfig().election_timeout_s, delivering=True)
    assert leader.serving
