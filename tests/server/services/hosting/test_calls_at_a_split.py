"""Calls that wait at a shard during a split are rerouted if their keys now belong to the child shard."""

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import BY_VALUE, RangeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, LocksRequest, WaitRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.paxos.messages import Accepted, Heartbeat
from tests.server.replica.shard.calls import RecordedCall, get, local_get, put, whole_range
from tests.server.replica.shard.script import Script

NEW, AT = 5, b"m"


def leading(*commands):
    """Return a leader with these commands applied."""
    script = Script()
    script.lead()
    script.group.proposer.raise_level(HIGHEST)
    script.accept()
    for command in commands:
        script.group.submit(RecordedCall(command))
        script.accept()
    return script


def split(script):
    assert script.group.proposer.split(NEW, AT)
    script.accept()
    script.group.applier.resume_after_split()
    script.turn()


def acquire(name, owner):
    return Command(acquire=AcquireRequest(name=name, owner=owner, ttl_ms=60_000))


def submitted(script, command):
    call = RecordedCall(command, deadline=1e9)
    script.group.submit(call)
    script.turn()
    return call


def test_reads_that_wait_for_a_read_index_go_to_the_new_owner_of_their_key():
    script = leading(put(b"a"), put(b"z"))
    own, theirs, both = (submitted(script, command) for command in (get(b"a"), get(b"z"), whole_range()))
    split(script)
    script.acknowledge()
    script.acknowledge()
    assert own.reply.HasField("get")
    assert script.rerouted == [theirs, both], "the gateway must scatter the range over both shards"


def test_serializable_read_is_not_served_by_the_former_owner_of_the_key():
    script = leading(put(b"z"))
    split(script)
    call = RecordedCall(local_get(b"z"))
    script.group.calls.read_locally(call)
    assert (script.rerouted, call.replies) == ([call], [])


def test_lock_waiters_move_with_their_lock():
    script = leading(acquire(b"door", 1), acquire(b"door", 2), acquire(b"wall", 3), acquire(b"wall", 4))
    own, theirs = (
        submitted(script, Command(wait=WaitRequest(name=name, owner=owner)))
        for name, owner in ((b"door", 2), (b"wall", 4))
    )
    seen = script.group.machine.revision
    watches = submitted(script, Command(locks=LocksRequest(name=b"wall", after_revision=seen)))
    split(script)
    assert set(script.rerouted) == {theirs, watches}
    assert not own.replies and own.queue is not None


def test_followers_learn_of_a_split_in_the_next_iteration():
    """They must apply it before the child shard can elect a leader."""
    script = leading()
    assert script.group.proposer.split(NEW, AT)
    script.turn()
    script.sent.clear()
    script.accept()
    script.turn()
    through = script.group.replica.decided_through
    assert through in {message.decided_through for message in script.sent if isinstance(message, Heartbeat)}


def test_unfinished_scan_is_rerouted():
    script = leading(put(b"a"), put(b"z"))
    assert script.group.proposer.split(NEW, AT)
    script.turn()
    script.turn()
    slots = range(script.group.replica.decided_through + 1, script.group.replica.decided_through + 3)
    script.hear(2, Accepted(script.ballot, tuple(slots)))
    call = RecordedCall(Command(range=RangeRequest(key=b"a", range_end=b"\0", sort_target=BY_VALUE)), deadline=1e9)
    script.group.calls.read_locally(call)
    assert not call.replies
    script.turn()
    assert (script.host.splits, script.rerouted, call.replies) == (1, [call], [])
