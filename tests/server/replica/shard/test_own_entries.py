"""The entries that a leader proposes without a client's write: feature level changes and splits."""

import pytest

from ostraka_server.base.levels import HIGHEST, MINIMUM
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.script import Script
from tests.server.rules.machine.commands import puts


def leading(level=MINIMUM):
    """Return a leader whose group is at this feature level."""
    script = Script()
    script.lead()
    assert script.group.proposer.raise_level(level)
    script.accept()
    assert script.group.machine.level == level
    script.sent.clear()
    return script


def entries(script):
    return [Entry.FromString(each.payload) for each in script.proposed()]


def test_split_is_followed_by_an_empty_entry_for_the_cleanup_of_both_shards():
    script = leading()
    assert script.group.proposer.split(5, b"m")
    script.turn()
    split, following = entries(script)
    assert (split.split.group, split.split.at, len(split.commands)) == (5, b"m", 0)
    assert not following.HasField("split") and not following.commands
    script.accept()
    (child,) = script.group.machine.key_range.children
    assert (child.group, child.start, child.end) == (5, b"m", b"")
    assert script.host.splits == 1


def test_only_the_leader_proposes_a_split():
    script = Script()
    assert not script.group.proposer.split(5, b"m")
    script = leading()
    script.deposed()
    assert not script.group.proposer.split(5, b"m")


def test_level_is_proposed_once_per_ballot():
    script = leading()
    assert not script.group.proposer.raise_level(MINIMUM)
    script.deposed()
    script.lead()
    assert script.group.proposer.raise_level(MINIMUM)


@pytest.mark.parametrize("command", [put(b"z"), puts((b"z", b""), (b"y", b""))], ids=str)
def test_write_proposed_after_a_split_is_rerouted_to_the_child(command):
    script = leading()
    script.group.proposer.split(5, b"m")
    theirs, own = RecordedCall(command), RecordedCall(put(b"a"))
    script.group.submit(theirs)
    script.group.submit(own)
    script.accept()
    assert script.group.applier.is_paused_at_split and not own.replies
    script.group.applier.resume_after_split()
    script.turn()
    script.accept()
    assert own.reply.HasField("put")
    assert (script.rerouted, theirs.replies) == ([theirs], [])


def test_leader_can_raise_the_level_again_to_a_higher_one():
    script = leading(MINIMUM)
    assert not script.group.proposer.raise_level(MINIMUM)
    assert script.group.proposer.raise_level(HIGHEST)
    script.accept()
    assert script.group.machine.level == HIGHEST
