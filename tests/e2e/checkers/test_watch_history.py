"""The checks of `watch_history.py` detect wrong watchers and wrong histories. These tests start no process."""

from dataclasses import replace

import pytest

from ostraka._protocol.values import Event, KeyValue
from tests.e2e.checkers.watch_history import CommittedHistory, WriterResults

FIRST, SECOND = KeyValue(b"k/1", b"x", 2, 2, 1), KeyValue(b"k/2", b"x", 2, 2, 1)
EVENTS = [
    Event("put", b"k/1", b"x", 2, 2, 1),
    Event("put", b"k/2", b"x", 2, 2, 1),
    Event("delete", b"k/1", b"", 4, prev=FIRST),
]
RESULTS = WriterResults(applied={b"x": [b"k/1", b"k/2"]}, revisions={b"x": 2}, deletes=[(b"k/", 4, 1)])


@pytest.fixture
def history():
    history = CommittedHistory(b"k/", 1)
    for state in ((FIRST, SECOND), (FIRST, SECOND), (SECOND,)):
        history.append({kv.key: kv for kv in state})
    return history


def test_the_history_is_the_difference_between_consecutive_revisions(history):
    assert history.events == EVENTS
    history.check_watcher("the watcher", EVENTS)
    RESULTS.check(EVENTS)


@pytest.mark.parametrize(
    "events",
    [EVENTS[1:], EVENTS[:-1], [*EVENTS, EVENTS[-1]], EVENTS[::-1], [*EVENTS[:2], EVENTS[2]._replace(prev=None)]],
    ids=["gap", "missing end", "duplicate", "reordered", "no previous value"],
)
def test_a_wrong_watcher_is_detected(history, events):
    with pytest.raises(AssertionError, match="the watcher: event"):
        history.check_watcher("the watcher", events)


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        pytest.param({"applied": {**RESULTS.applied, b"y": [b"k/3"]}}, "was put into", id="lost put"),
        pytest.param({"applied": {}}, "was put into", id="failed put"),
        pytest.param({"applied": {}, "unknown": {b"x": [b"k/1", b"k/2", b"k/3"]}}, "was put into", id="partial"),
        pytest.param({"revisions": {b"x": 3}}, "wrong revision", id="wrong revision"),
        pytest.param({"deletes": [(b"k/", 4, 2)]}, "did not delete", id="lost delete"),
        pytest.param({"deletes": []}, "no writer made", id="invented delete"),
    ],
)
def test_a_history_that_contradicts_the_writers_is_detected(changes, problem):
    with pytest.raises(AssertionError, match=problem):
        replace(RESULTS, **changes).check(EVENTS)
