"""A write may overtake a waiting request for a cut, but no other waiting read of its key."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import HIGHEST
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.script import Script
from tests.server.rules.machine.txn.staging import attempt, stage

READS = {"cut": Command(cut={"start": b"j", "end": b"l"}), "range": Command(range={"key": b"j", "range_end": b"l"})}


@pytest.mark.parametrize("name", READS)
def test_a_snapshot_that_waits_for_one_transaction_does_not_delay_the_next(name):
    leader = Script()
    leader.lead()
    leader.group.proposer.raise_level(HIGHEST)
    leader.accept()

    def submit(command):
        leader.group.submit(call := RecordedCall(command))
        leader.turn()
        leader.now += 0.02
        leader.accept()
        leader.acknowledge()
        leader.turn()
        return call

    submit(stage(put(b"k"), of=attempt(1)))
    read = submit(READS[name])
    later = submit(stage(put(b"j"), of=attempt(2)))
    assert not read.replies
    assert any(reply.HasField("stage") for reply in later.replies) == (name == "cut")
