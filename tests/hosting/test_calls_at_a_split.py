"""Calls that wait at a shard while it is split: those about the new one's keys go there."""

from __future__ import annotations

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import BY_VALUE, RangeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, LocksRequest, WaitRequest
from ostraka_server.levels import Level
from ostraka_server.paxos.messages import Accepted, Heartbeat
from tests.shard.asking import Asked, get, local_get, put, whole_range
from tests.shard.script import Script

NEW, AT = 5, b"m"


def leading(*commands):
    """A shard of the level that knows splits, with these commands applied."""
    script = Script()
    script.lead()
    script.group.proposer.raise_level(Level.SHARDS)
    script.accept()
    for command in commands:
        script.group.submit(Asked(command))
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
    call = Asked(command, deadline=1e9)
    script.group.submit(call)
    script.turn()
    return call


def test_reads_that_wait_for_their_read_point_go_to_whom_the_key_belongs_then():
    script = leading(put(b"a"), put(b"z"))
    own, theirs, both = (submitted(script, command) for command in (get(b"a"), get(b"z"), whole_range()))
    split(script)
    script.acknowledge()
    script.acknowledge()
    assert own.reply.HasField("get")
    assert script.rerouted == [theirs, both], "the gateway has several shards answer that together"


def test_a_read_of_any_age_is_not_answered_by_the_shard_that_had_the_key():
    script = leading(put(b"z"))
    split(script)
    call = Asked(local_get(b"z"))
    script.group.read_locally(call)
    assert (script.rerouted, call.replies) == ([call], [])


def test_who_waits_for_a_lock_goes_with_it():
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


def test_the_others_hear_of_a_split_in_the_next_turn():
    """They have to apply it before the new shard can have a leader."""
    script = leading()
    assert script.group.proposer.split(NEW, AT)
    script.turn()
    script.sent.clear()
    script.accept()
    script.turn()
    through = script.group.replica.decided_through
    assert through in {message.decided_through for message in script.sent if isinstance(message, Heartbeat)}


def test_a_long_read_that_was_not_done_is_asked_anew():
    script = leading(put(b"a"), put(b"z"))
    assert script.group.proposer.split(NEW, AT)
    script.turn()
    script.turn()
    slots = range(script.group.replica.decided_through + 1, script.group.replica.decided_through + 3)
    script.hear(2, Accepted(script.ballot, tuple(slots)))
    call = Asked(Command(range=RangeRequest(key=b"a", range_end=b"\0", sort_target=BY_VALUE)), deadline=1e9)
    script.group.read_locally(call)
    assert not call.replies
    script.turn()
    assert (script.host.splits, script.rerouted, call.replies) == (1, [call], [])
