"""The calls of a run are checked against the decided order, and by a search that does not use that order."""

import pytest

from ostraka.checking import Outcome
from tests.rigs.witness import Changed, Get, Put, Row
from tests.simulation.stack.checkers import linearizability
from tests.simulation.stack.checkers.linearizability import Seen
from tests.simulation.violation import Violation

KEY = b"key"


def put(value: bytes, call: float, revision: int) -> Seen:
    return Seen(1, call, call + 1, Outcome.OK, Put(KEY, value), Changed(revision))


def get(value: bytes, call: float, revision: int) -> Seen:
    return Seen(2, call, call + 1, Outcome.OK, Get(KEY), Row(KEY, value, 2, revision, revision - 1))


def test_both_checks_accept_a_correct_history() -> None:
    seen = [put(b"1", 0, 2), put(b"2", 2, 3), get(b"2", 4, 3)]
    linearizability.explain(seen, [Put(KEY, b"1"), Put(KEY, b"2")])
    assert linearizability.search(seen)


def test_both_checks_detect_a_stale_read() -> None:
    seen = [put(b"1", 0, 2), put(b"2", 2, 3), get(b"1", 4, 2)]
    with pytest.raises(Violation, match="returned an impossible result"):
        linearizability.explain(seen, [Put(KEY, b"1"), Put(KEY, b"2")])
    with pytest.raises(Violation, match="not linearizable"):
        linearizability.search(seen)


def test_the_search_detects_a_write_that_no_client_sent() -> None:
    seen = [put(b"1", 0, 2), get(b"forged", 4, 3)]
    linearizability.explain(seen, [Put(KEY, b"1"), Put(KEY, b"forged")])
    with pytest.raises(Violation, match="the search says: not linearizable"):
        linearizability.search(seen)


def test_an_undecided_search_counts_as_not_searched(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = [put(b"1", 0, 2), put(b"2", 2, 3), get(b"2", 4, 3)]
    assert linearizability.search(seen)
    monkeypatch.setattr(linearizability, "STEPS_MAX", 1)
    assert not linearizability.search(seen)


def test_too_many_writes_of_unknown_outcome_are_not_searched() -> None:
    seen = [
        Seen(1, 0, None, Outcome.UNKNOWN, Put(KEY, b"%d" % number)) for number in range(linearizability.UNKNOWN_MAX)
    ]
    assert linearizability.search(seen)
    assert not linearizability.search([*seen, Seen(1, 0, None, Outcome.UNKNOWN, Put(KEY, b"one more"))])
