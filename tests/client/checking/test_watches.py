"""The checker of ordered watches detects a violation of each rule, and accepts what the rules allow."""

from itertools import permutations
from random import Random

import pytest

from ostraka.checking._snapshots import VersionedCall
from ostraka.checking._watches import Delivered, Rule, check_watch, undelivered

START = {"a": 0, "b": 0}
"""The watch does not cover the keys u and v."""


def write(written, read=None, client=1, began=0, ended=50):
    return VersionedCall(client, began, ended, read or {}, written)


def delivered(text):
    """Parse deliveries such as "a1,b1 a2", which has two."""
    return [Delivered(0, [(event[0], int(event[1])) for event in unit.split(",")]) for unit in text.split()]


def violated(calls, text, start=START):
    problem = check_watch(calls, start, delivered(text))
    return problem and problem.violates


B_CAUSES_A = {
    "it was read": [write({"b": 1}), write({"a": 1}, {"b": 1}, client=2)],
    "its client wrote it earlier": [write({"b": 1}, ended=20), write({"a": 1}, began=30)],
    "its client read it earlier": [write({}, {"b": 1}, ended=20), write({"a": 1}, began=30)],
    "another key of its transaction was overwritten": [write({"b": 1, "u": 1}), write({"a": 1, "u": 2}, client=2)],
    "an unknown write lies between them": [write({"b": 1, "u": 1}), write({"a": 1}, {"u": 2}, client=2)],
    "a chain leads through other keys and clients": [
        write({"b": 1}, ended=20),
        write({"u": 1}, began=30),
        write({"v": 1}, {"u": 1}, client=2),
        write({"a": 1}, {"v": 1}, client=3),
    ],
}


@pytest.mark.parametrize("calls", B_CAUSES_A.values(), ids=B_CAUSES_A)
def test_an_effect_must_be_in_a_later_delivery_than_its_cause(calls):
    assert violated(calls, "b1 a1") is None
    assert violated(calls, "a1", start={"a": 0, "b": 1}) is None
    assert violated(calls, "a1", start={"a": 0}) is None
    assert {violated(calls, text) for text in ("a1", "a1 b1", "b1,a1")} == {Rule.CAUSAL}


@pytest.mark.parametrize("second", [write({"a": 1}, client=2, began=30), write({"a": 1}, began=10)])
def test_the_writes_of_different_clients_and_overlapping_writes_may_arrive_in_any_way(second):
    calls = [write({"b": 1}, ended=20), second]
    assert {violated(calls, text) for text in ("a1 b1", "b1 a1", "a1,b1")} == {None}


def test_the_watched_changes_of_a_transaction_must_arrive_together():
    calls = [write({"a": 1, "b": 1, "u": 1})]
    assert violated(calls, "b1,a1") is None
    assert violated(calls, "a1 b1") is Rule.ATOMIC


@pytest.mark.parametrize("text", ["a2", "a1 a1", "a1 a3", "a1 a2 a1", "a1,a1"])
def test_a_skipped_or_repeated_change_is_detected_without_a_record_of_its_write(text):
    assert violated([], "a1 a2 a3") is None
    assert violated([], text) is Rule.COMPLETE


@pytest.mark.parametrize(("a", "b"), [(0, 1), (2, 1), (2, 2)], ids=["behind", "inside a transaction", "ahead"])
def test_a_position_must_have_exactly_the_delivered_transactions(a, b):
    calls = [write({"a": 1, "b": 1}), write({"a": 2, "b": 2})]
    assert check_watch(calls, START, [*delivered("a1,b1"), Delivered(0, [], {"a": 1, "b": 1})]) is None
    problem = check_watch(calls, START, [*delivered("a1,b1"), Delivered(0, [], {"a": a, "b": b})])
    assert problem.violates is Rule.POSITION


def test_a_watch_is_complete_once_it_has_the_acknowledged_writes_of_its_keys():
    calls = [write({"a": 2, "u": 1}), write({"b": 1})]
    assert undelivered(calls, START, delivered("a1 b1")) == {"a": 2}
    assert not undelivered(calls, START, delivered("a1 b1 a2 a3"))


def test_a_violation_names_the_events_and_the_missing_version():
    problem = check_watch(B_CAUSES_A["it was read"], START, delivered("a1"))
    assert str(problem).endswith("its effect: with the events [('a', 1)], key 'b' had version 0 instead of 1")


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(30))
def test_exactly_the_orders_that_respect_all_causes_pass(seed):
    """Compare the verdict on every order of a random history with the definition, which uses sets of writes."""
    random = Random(seed)
    calls, causes, versions = [], [], dict.fromkeys("abuv", 0)
    for now in range(7):
        other, *keys = random.sample(list(versions), random.choice((2, 2, 3)))
        read = {other: versions[other]} if random.random() < 0.3 else {}
        versions |= {key: versions[key] + 1 for key in keys}
        call = write({key: versions[key] for key in keys}, read, random.randrange(5), now, now + 0.5)
        direct = {
            n for n, each in enumerate(calls) if each.client == call.client or each.written.keys() & {*keys, *read}
        }
        causes.append(direct.union(*(causes[n] for n in direct)))
        calls.append(call)

    watched = [n for n, call in enumerate(calls) if call.written.keys() & START][:4]
    for order in permutations(watched):
        units = [Delivered(0, [change for change in calls[n].written.items() if change[0] in START]) for n in order]
        is_right = not any(causes[n].intersection(order[place:]) for place, n in enumerate(order))
        assert (check_watch(calls, START, units) is None) == is_right
