"""What a subscription delivers after a fault, and when it ends instead."""

from __future__ import annotations

import pytest

from ostraka import errors
from tests.client.lifecycle.stage import TIMEOUT_S, FaultyCluster


def subscribe(stage, *keys: str, **options):
    """Put keys, and subscribe to them. Return the subscription, and the list that gets its further events."""
    for key in keys:
        stage.do(stage.cluster.put, f"k/{key}", "old")
    events = []
    subscription = stage.call(stage.client.on_change(prefix="k/", **options), events.append)
    stage.pass_time(TIMEOUT_S)
    events.clear()
    return subscription, events


def described(events) -> list[str]:
    return [f"{'state' if event.initial else event.kind} {event.key.decode()} {event.text}".strip() for event in events]


def change_keys(cluster: FaultyCluster) -> None:
    cluster.put("k/a", "first")
    cluster.put("k/a", "second")
    cluster.delete("k/b")
    cluster.put("k/d", "new")


def denial(cluster: FaultyCluster) -> None:
    cluster.reject_credentials()
    change_keys(cluster)


def compaction(cluster: FaultyCluster) -> None:
    cluster.disconnect()
    change_keys(cluster)
    cluster.compact()


def denial_and_compaction(cluster: FaultyCluster) -> None:
    denial(cluster)
    cluster.compact()


def new_cluster(cluster: FaultyCluster) -> None:
    cluster.replace()
    cluster.put("k/d", "new")


STATE = ["state k/a second", "state k/c old", "state k/d new"]
DELIVERED = {
    denial: ["put k/a first", "put k/a second", "delete k/b", "put k/d new"],
    compaction: [*STATE, "delete k/b"],
    denial_and_compaction: [*STATE, "delete k/b"],
    new_cluster: ["state k/d new"],
}
ERRORS = {denial: errors.Unauthenticated, compaction: errors.Compacted, new_cluster: errors.Compacted}


@pytest.mark.parametrize("only", [None, "put"])
@pytest.mark.parametrize("fault", DELIVERED)
def test_the_function_learns_of_the_changes_during_a_fault(stage, fault, only):
    _, events = subscribe(stage, "a", "b", "c", initial=True, only=only)
    stage.do(fault, stage.cluster)
    stage.pass_time(TIMEOUT_S)
    stage.recover()
    assert described(events) == [each for each in DELIVERED[fault] if not (only and each.startswith("delete"))]


@pytest.mark.parametrize("count", [0, 1, 2, 5])
def test_missed_deletes_follow_all_pages_and_precede_the_position(stage, count, monkeypatch):
    monkeypatch.setattr("ostraka._feed.feed.INITIAL_PAGE_KEYS", 2)
    kept = [f"kept {number}" for number in range(count)]
    subscription, _ = subscribe(stage, "a", "seen", "z", *kept, initial=True, prev_kv=True)
    stage.do(stage.cluster.delete, "k/seen")
    stage.do(stage.cluster.put, "k/z", "last")
    stage.pass_time(TIMEOUT_S)

    calls = []
    subscription._function = lambda event: calls.append((event, subscription.position))
    stage.do(stage.cluster.disconnect)
    for key in ("k/z", "k/a"):
        stage.do(stage.cluster.delete, key)
    for _ in range(2):  # The second recovery does not repeat the deletes.
        stage.do(stage.cluster.disconnect)
        stage.do(stage.cluster.put, "k/unseen", "")
        stage.do(stage.cluster.delete, "k/unseen")
        stage.do(stage.cluster.compact)
        stage.recover()

    state = [f"state k/{key} old" for key in kept]
    assert described(event for event, _ in calls) == [*state, "delete k/a", "delete k/z", *state]
    (first, position_before), (last, position) = calls[count : count + 2]
    assert (first.prev.text, last.prev.text, position_before, position.revisions) == (
        "old",
        "last",
        None,
        [last.revision],
    )


def test_the_keys_of_a_replaced_cluster_are_not_deleted_by_a_later_compaction(stage):
    _, events = subscribe(stage, "c", initial=True)
    for fault in (FaultyCluster.replace, compaction):
        stage.do(fault, stage.cluster)
        stage.recover()
    assert described(events) == ["state k/a second", "state k/d new"]


@pytest.mark.parametrize("reason", ["no initial state", "on_error", "wait"])
@pytest.mark.parametrize("fault", ERRORS)
def test_any_other_subscription_ends(stage, fault, reason):
    def cause_fault() -> None:
        fault(stage.cluster)
        stage.call_at(stage.now() + TIMEOUT_S, stage.cluster.heal)

    reported = []
    on_error = reported.append if reason == "on_error" else None
    subscription, events = subscribe(stage, "a", "b", initial=reason != "no initial state", on_error=on_error)
    stage.do(stage.call_at, stage.now() + TIMEOUT_S, cause_fault)
    if reason != "wait":
        stage.recover()

    with pytest.raises(ERRORS[fault]) as raised:
        stage.wait_for_end(subscription)
    assert (events, subscription.error) == ([], raised.value)
    assert reported == ([raised.value] if on_error else [])
