"""Tests of the preprocessing before the search. test_against_reference.py shows that it changes no verdict."""

import math
import random

import pytest

from ostraka.checking import Operation, check_linearizable
from ostraka.checking._evidence import narrow, settle
from ostraka.checking._register import UNREAD, Effect
from tests.client.checking.histories import delete, failed_put, get, put, simulated

UNKNOWN = put(0, None, b"a")


def test_failed_operation_is_dropped() -> None:
    assert settle([failed_put(0, 1, b"a")]) == []


def test_an_unknown_write_that_was_read_happened_before_the_first_read_returned() -> None:
    settled = settle([UNKNOWN, get(5, 8, b"a", 7), get(4, 6, b"a")])
    assert settled[0] == Effect(UNKNOWN, 0, 6, b"a", 7)


def test_an_unknown_write_is_undecided_if_another_put_the_same_value() -> None:
    settled = settle([UNKNOWN, put(1, 2, b"a"), get(3, 4, b"a")])
    assert settled[0].before == math.inf


def test_failed_put_of_the_same_value_causes_no_ambiguity() -> None:
    assert settle([UNKNOWN, failed_put(1, 2, b"a"), get(3, 4, b"a")])[0].before == 4


def test_read_before_the_call_of_a_write_is_no_evidence_for_it() -> None:
    early = get(-2, -1, b"a")
    assert settle([UNKNOWN, early, get(3, 4, b"a")])[0].before == 4
    assert settle([UNKNOWN, early]) == settle([early])


@pytest.mark.parametrize(
    ("write", "other", "effects"),
    [
        (UNKNOWN, get(1, 2, b"b"), []),
        (UNKNOWN, delete(1, 2), []),
        (UNKNOWN, delete(1, 2, True), [Effect(UNKNOWN, 0, math.inf, UNREAD, None)]),
        (delete(0, None), get(1, 2, b"b"), []),
        (delete(0, None), get(1, 2, None), [Effect(delete(0, None), 0, math.inf, None, None)]),
        (delete(0, None), delete(1, 2, False), [Effect(delete(0, None), 0, math.inf, None, None)]),
        (delete(3, None), get(1, 2, None), []),
    ],
)
def test_unknown_write_is_kept_only_if_it_could_have_been_observed(
    write: Operation, other: Operation, effects: list[Effect]
) -> None:
    assert [effect for effect in settle([write, other]) if effect.operation == write] == effects


def test_intervals_are_narrowed_by_the_order_of_revisions() -> None:
    history = [put(0, 9, b"b", 3), put(1, 8, b"a", 2), get(2, 5, b"a", 2), put(3, 7, b"c", 4)]
    times = {effect.operation.value: (effect.call, effect.before) for effect in narrow(settle(history)[:2])}
    assert times == {b"a": (1, 8), b"b": (1, 9)}
    narrowed = narrow(settle(history))
    assert [(effect.value, effect.call, effect.before) for effect in narrowed] == [
        (b"a", 1, 5),
        (b"a", 2, 5),
        (b"b", 2, 7),
        (b"c", 3, 7),
    ]


def test_times_that_contradict_revisions_are_unchanged() -> None:
    history = [put(0, 1, b"a", 3), put(2, 3, b"b", 2)]
    assert sorted(effect.call for effect in narrow(settle(history))) == [0, 2]


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(5))
def test_revisions_make_the_search_nearly_linear(seed: int) -> None:
    history = simulated(random.Random(seed), 500, overlap=20)
    result = check_linearizable(history)
    assert result.ok
    assert result.steps <= 1.1 * len(history)
