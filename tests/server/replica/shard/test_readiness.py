"""A replica's readiness, which indicates whether calls would have to wait."""

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.shard.status import READY_LAG_S, reaches_quorum, why_not_ready
from ostraka_server.rules.paxos.messages import Accept, Heartbeat
from tests.server.replica.shard.calls import put
from tests.server.replica.shard.script import Script, new_group
from tests.server.rules.machine.commands import entry


def test_replica_without_a_leader_is_not_ready() -> None:
    script = Script()
    assert not reaches_quorum(script.group)
    assert why_not_ready(script.group) == "no leader is known here"


def test_leader_is_ready_once_its_barrier_is_decided() -> None:
    script = Script()
    script.elect()
    assert reaches_quorum(script.group)
    assert "not decided yet" in (why_not_ready(script.group) or "")
    script.accept()
    assert why_not_ready(script.group) is None


def test_a_follower_is_ready_when_it_hears_a_leader() -> None:
    script = Script()
    script.led_by_2(b"")
    assert why_not_ready(script.group) is None


def test_replica_with_a_large_apply_backlog_is_not_ready() -> None:
    script = Script(new_group(unflushed_max=1, now=lambda: script.now))
    count = script.group.replica.config.window_entries + 2
    script.led_by_2(*[entry(put())] * count)
    assert why_not_ready(script.group) is None
    script.now += READY_LAG_S + 0.1
    assert "not applied yet" in (why_not_ready(script.group) or "")


def follow(script: Script, decided_through: int, *slots: int) -> str | None:
    """Deliver entries and the decided prefix of leader 2, and return why the replica is not ready afterwards."""
    ballot = Ballot(1, 9, 2)
    if slots:
        script.hear(2, Accept(ballot, tuple(Entry(slot, ballot, b"") for slot in slots), decided_through))
    script.hear(2, Heartbeat(ballot, 1, decided_through))
    script.turn()
    return why_not_ready(script.group)


def test_a_follower_is_not_ready_after_its_start_until_it_has_every_decided_entry() -> None:
    script = Script()
    assert follow(script, 3) == "it is still fetching 3 decided entries from another replica"
    assert follow(script, 3, 1) == "it is still fetching 2 decided entries from another replica"
    assert follow(script, 3, 2, 3) is None


def test_a_follower_that_has_caught_up_is_judged_by_the_time_since_it_was_current() -> None:
    script = Script()
    assert follow(script, 0) is None
    script.now += READY_LAG_S - 0.1
    assert follow(script, 1000) is None
    script.now += 0.2
    assert follow(script, 1000) == "it is still fetching 1000 decided entries from another replica"
