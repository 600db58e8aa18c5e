"""How one replica serves `changes` requests while its state is split, lost or replaced."""

from ostraka.v1.common_pb2 import FUTURE_REVISION
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.watch_pb2 import ChangesRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.watches.replay import REPLAY_COST_ROWS
from ostraka_server.rules.machine import Machine
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import Script, new_group
from tests.server.rules.machine.bases import DictBase
from tests.server.rules.machine.commands import delete, entry, put

KEYS = 300
FILL = entry(*(put(b"k%03d" % number) for number in range(KEYS)), level=HIGHEST)
REVISION = KEYS + 1


def leader(step_rows: int = 10) -> Script:
    """Return a replica that is alone in its group, has `KEYS` keys, and has confirmed that its state is current."""
    script = Script(new_group(members=1, step_rows=step_rows, now=lambda: script.now))
    script.now = 10.0
    while not script.group.replica.serving:
        script.turn()
    decide(script, FILL)
    confirmed = request(script, until=REVISION)
    script.turn()
    assert confirmed.reply.changes.through == REVISION
    return script


def decide(script: Script, payload: bytes) -> None:
    slot = script.group.replica.propose(payload, script.now)
    while script.group.machine.applied_slot != slot:
        script.turn()


def command(key: bytes = b"k", range_end: bytes = b"l", after: int = REVISION, **fields) -> Command:
    return Command(changes=ChangesRequest(key=key, range_end=range_end, after=after, **fields))


def request(script: Script, *arguments, **fields) -> RecordedCall:
    script.group.submit(call := RecordedCall(command(*arguments, **fields), 1e9))
    return call


def keys_of(call: RecordedCall) -> list[bytes]:
    return [event.kv.key for event in call.reply.changes.events]


def snapshot(slot: int) -> Machine:
    machine = Machine(DictBase(), EMPTY_STATE._replace(applied_slot=slot - 1), group=1)
    machine.apply(slot, FILL)
    return machine


def test_a_change_wakes_only_the_requests_whose_range_and_filters_match() -> None:
    script = leader()
    same = [request(script), request(script)]
    with_prev, deletes = request(script, prev_kv=True), request(script, no_puts=True)
    other = request(script, b"k001", b"")
    decide(script, entry(put(b"k000", b"new"), level=HIGHEST))
    assert same[0].reply is same[1].reply
    assert [call.reply.changes.events[0].HasField("prev_kv") for call in (same[0], with_prev)] == [False, True]
    assert not deletes.replies and not other.replies
    decide(script, entry(delete(b"k002"), level=HIGHEST))
    assert (keys_of(deletes), deletes.reply.changes.through, other.replies) == ([b"k002"], REVISION + 2, [])
    assert script.group.stats.watch_events == 4


def test_a_reply_may_cancel_another_request_that_the_same_change_wakes() -> None:
    script, first = leader(), command()
    second = RecordedCall(first, 1e9)
    script.group.submit(Call(first.SerializeToString(), first, 1e9, lambda _: second.respond(errors.cancelled())))
    script.group.submit(second)
    third = request(script)
    decide(script, entry(put(b"k000"), level=HIGHEST))
    assert (second.reply, keys_of(third)) == (errors.cancelled(), [b"k000"])


def test_an_identical_request_gets_the_changes_that_were_applied_meanwhile() -> None:
    script = leader()
    decide(script, entry(put(b"k000"), level=HIGHEST))
    first, second = request(script), request(script)
    decide(script, entry(put(b"k001"), level=HIGHEST))
    assert first.reply is second.reply
    assert keys_of(request(script)) == [b"k000", b"k001"]


def test_a_future_revision_is_rejected_only_after_a_read_index() -> None:
    script = leader()
    call = request(script, after=REVISION + 1)
    assert not call.replies
    script.turn()
    assert call.error.detail.reason == FUTURE_REVISION


def test_a_split_releases_the_requests_that_reach_beyond_it_and_reroutes_replays() -> None:
    script = leader()
    below, across, above = request(script, b"a", b"k100"), request(script), request(script, b"k200", b"")
    replay = request(script, after=1)
    assert script.group.proposer.split(2, b"k100")
    while not script.host.splits:
        script.turn()
    (child,) = script.group.machine.key_range.children
    assert [call.reply.changes.through for call in (across, above)] == [child.revision] * 2
    assert (below.replies, replay.replies, script.rerouted) == ([], [], [replay])
    assert request(script).reply.changes.end == b"k100"


def test_a_replica_that_loses_its_state_releases_its_requests_and_stops_its_timer() -> None:
    script = leader()
    decide(script, entry(put(b"a"), level=HIGHEST))
    call = request(script)
    script.group.applier.lose()
    script.expire(script.now + 1)
    assert (keys_of(call), call.reply.changes.through) == ([], REVISION + 1)
    assert script.group.watches.buffered_bytes == 0
    script.expire(1e9)
    assert not script.group._clock._timers


def test_a_snapshot_reports_no_progress_over_the_changes_that_it_skips() -> None:
    script = leader()
    waiting, machine = request(script), snapshot(9)
    machine.apply(10, entry(put(b"k000", b"skipped"), level=HIGHEST))
    script.group.install(machine, script.now)
    assert (keys_of(waiting), waiting.reply.changes.through) == ([], REVISION)
    script.group.calls.read_locally(again := RecordedCall(command(), 1e9))
    for _ in range(KEYS):
        script.group.calls.step_scans()
    assert keys_of(again) == [b"k000"]


def test_a_snapshot_that_skips_a_split_reroutes_the_replays() -> None:
    script = leader()
    replay, machine = request(script, b"k200", after=1), snapshot(9)
    assert machine.key_range.split(9, 2, b"k100", REVISION)
    script.group.install(machine, script.now)
    script.group.calls.step_scans()
    assert (replay.replies, script.rerouted) == ([], [replay])


def test_one_step_serves_a_limited_number_of_replays_even_if_they_read_no_row() -> None:
    script = leader(step_rows=10 * REPLAY_COST_ROWS)
    calls = [request(script, b"absent%d" % number, b"", after=1) for number in range(50)]
    script.group.calls.step_scans()
    assert 0 < sum(len(call.replies) for call in calls) <= 12
    while script.group.calls.step_scans():
        pass
    assert {call.reply.changes.through for call in calls} == {REVISION}
