"""Tests that mutants are generated, loaded and classified correctly."""

from __future__ import annotations

import ast

import pytest

from tests.mutation import score
from tests.mutation.operators import Edit, edits, lines
from tests.mutation.reach import IMPORTS, Reach, callers_of
from tests.mutation.sample import PACKAGES, Mutant, draw
from tests.mutation.trial import CLUSTERS, Verdict, judge
from tests.repo.sources import ROOT

QUORUM = "server/ostraka_server/paxos/quorum.py"


@pytest.mark.parametrize(
    ("line", "mutants"),
    [
        ("return a < b", {"return a <= b", "return a >= b", "return None"}),
        ("x = a < self.due_at", {"x = a >= self.due_at"}),
        ("x = a is not None and b", {"x = a is None and b", "x = a is not None or b"}),
        ("if not self.ready: x = y", {"if self.ready: x = y"}),
        ("if self.ready: x = y", {"if not self.ready: x = y"}),
        ("self.count += n", {"self.count -= n", "pass"}),
        ("x = min(a, 2)", {"x = max(a, 2)", "x = min(a, 3)", "x = min(a, 1)"}),
        ("raise Full(a)", {"pass"}),
        ("x = 'é' + f(True)", {"x = 'é' + f(False)"}),
        ("log.info('%d', 3)", set()),
        ("assert a == 3", set()),
        ("x: int | None = a", set()),
    ],
)
def test_mutants_of_a_line(line: str, mutants: set[str]) -> None:
    source = f"LIMIT = 3\nclass A:\n    def f(self) -> int | str:\n        {line}\n"
    found = edits(source)
    assert {tuple(lines(source, edit)) for edit in found} == {(line, mutant) for mutant in mutants}
    assert {edit.function for edit in found} <= {"A.f"}


def test_seed_draws_the_same_mutants_at_distinct_locations() -> None:
    drawn = draw(10, seed=7, packages=PACKAGES[:1])
    assert drawn == draw(10, seed=7, packages=PACKAGES[:1]) != draw(10, seed=8, packages=PACKAGES[:1])
    assert len({(mutant.file, mutant.edit.start) for mutant in drawn}) == 10
    for mutant in drawn:
        ast.parse(mutant.edit.apply((ROOT / mutant.file).read_text()))


def test_wrong_mutant_is_killed_and_equivalent_mutant_survives() -> None:
    test = "tests/paxos/test_quorum.py::test_empty_group_has_no_quorum"
    reached = {"tests/paxos": [Reach(test, 0.1, frozenset({f"{QUORUM}:majority"}))], CLUSTERS: []}
    place = (ROOT / QUORUM).read_bytes().index(b"members > 0")

    def verdict(condition: str) -> tuple[Verdict, str]:
        edit = Edit(place, place + len("members > 0"), condition, "majority")
        return judge(Mutant("paxos", QUORUM, edit, "", ""), reached, first_seed=0)

    assert verdict("members >= 0") == (Verdict.TESTS, test)
    assert verdict("members >= 1") == (Verdict.SURVIVED, "")
    reached["tests/paxos"] = [Reach(test, 0.1, frozenset({f"{QUORUM}:majority"}), is_long=True)]
    assert verdict("members >= 0") == (Verdict.LONG_TESTS, test)


def test_import_time_calls_affect_all_tests_and_fast_tests_come_first() -> None:
    reaches = [
        Reach(IMPORTS, 1.0, frozenset({"a.py:table"})),
        Reach("long", 2.0, frozenset({"a.py:get"})),
        Reach("short", 0.1, frozenset({"a.py:get", "a.py:put"})),
    ]
    assert callers_of("a.py:get", reaches) == ["short", "long"]
    assert callers_of("a.py:put", reaches) == ["short"]
    assert callers_of("a.py:table", reaches) == ["short", "long"]


def test_the_report_has_the_score_and_lists_the_survivors() -> None:
    mutant = Mutant("paxos", QUORUM, Edit(0, 1, "", "majority"), "a < b", "a <= b")
    result = score.summary([(mutant, Verdict.SURVIVED), (mutant, Verdict.HANGS)], 17)
    assert score.killed(result) == (1, 2) and not score.passed(result)
    assert "1 of 2 mutants killed, 50.0%" in score.render(result)
    assert "short tier alone killed at least 1." in score.render(result)
    assert score.render_survivors(result) == f"survived: {QUORUM} majority: a < b => a <= b"
