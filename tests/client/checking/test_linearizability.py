"""The smallest history for each anomaly, and the most similar histories that are linearizable."""

import pytest

from ostraka.checking import Operation, Verdict, check_linearizable
from tests.client.checking.histories import get, put
from tests.client.checking.known_histories import BAD, GOOD


@pytest.mark.parametrize("history", GOOD.values(), ids=GOOD.keys())
def test_history_of_an_atomic_register_is_linearizable(history: list[Operation]) -> None:
    result = check_linearizable(history)
    assert result.verdict is Verdict.LINEARIZABLE, str(result)
    assert result.ok


@pytest.mark.parametrize("history", BAD.values(), ids=BAD.keys())
def test_anomalous_history_is_a_violation(history: list[Operation]) -> None:
    result = check_linearizable(history)
    assert result.verdict is Verdict.VIOLATION
    assert not result.ok


def test_keys_are_independent() -> None:
    assert check_linearizable([put(0, 1, b"a", key=b"x"), get(2, 3, None, key=b"y")]).ok


def test_a_violation_is_found_among_good_keys_and_the_smallest_is_reported() -> None:
    good = [put(0, 1, b"a", key=b"good"), get(2, 3, b"a", key=b"good")]
    small = [put(0, 1, b"a", key=b"small"), get(2, 3, None, key=b"small")]
    large = [*(put(2 * i, 2 * i + 1, b"%d" % i, key=b"large") for i in range(5)), get(20, 21, None, key=b"large")]
    result = check_linearizable([*large, *good, *small])
    assert result.violation is not None
    assert result.violation.key == b"small"


def test_search_that_exhausts_its_budget_is_a_failure() -> None:
    history = [put(0, 10, b"%d" % i) for i in range(5)]
    result = check_linearizable(history, max_steps=3)
    assert result.verdict is Verdict.UNKNOWN
    assert not result.ok
    assert result.undecided == (b"k",)
    assert result.steps == 3
    assert "reached max_steps on 1 keys, starting with b'k'" in str(result)
    assert check_linearizable(history, max_steps=5).ok


def test_budget_is_shared_by_all_keys() -> None:
    history = [put(0, 10, b"%d" % i, key=key) for key in (b"x", b"y") for i in range(3)]
    result = check_linearizable(history, max_steps=5)
    assert result.undecided == (b"y",)
    assert result.steps == 5
    assert check_linearizable(history, max_steps=6).ok


def test_exhausted_budget_on_one_key_does_not_hide_an_earlier_violation() -> None:
    bad = [put(0, 1, b"a", key=b"bad"), get(2, 3, None, key=b"bad")]
    large = [put(0, 10, b"%d" % i, key=b"large") for i in range(9)]
    assert check_linearizable([*large, *bad], max_steps=5).verdict is Verdict.VIOLATION
