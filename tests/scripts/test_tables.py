from __future__ import annotations

from pathlib import Path

import pytest

from scripts import performance, soak, tables
from scripts.results import Outcome, Part, Result


def _stored(folder: Path, **outcomes: Outcome) -> dict[str, Result]:
    for name, outcome in outcomes.items():
        Result(name, "abc123", "2026-01-31", "2 cores", outcome).write(folder)
    return Result.read_all(folder)


def test_the_soak_table_shows_the_latest_run_of_each_test_and_marks_failures(tmp_path: Path) -> None:
    results = _stored(
        tmp_path,
        good=Outcome(True, {"lost writes": 0}, 1.25),
        bad=Outcome(False, {"lost writes": 7000}, 1.0),
        crashed=Outcome(False, {"exit status": -9}, 0.0),
        benchmark=Outcome(True, {}, 1.0),
    )
    parts = [Part(name, "Kills.", (), "{lost writes} lost") for name in ("good", "bad", "crashed", "new")]
    assert tables.soak([*parts, Part("benchmark", "Measures.", ())], results).splitlines()[2:] == [
        "| `good` | Kills. | 0 lost | 2026-01-31 | 1.2 |",
        "| `bad` | Kills. | **Failed:** 7,000 lost | 2026-01-31 | 1.0 |",
        "| `crashed` | Kills. | **Failed:** exit status: -9 | 2026-01-31 | 0.0 |",
        "| `new` | Kills. | Not run yet |  |  |",
    ]


def test_measurements_name_their_date_machine_and_command(tmp_path: Path) -> None:
    results = _stored(tmp_path, a=Outcome(True, {"rate/s": [2000, 3]}, 1.0), b=Outcome(False, {"ms": [5, 9, 2]}, 1.0))
    rows = [("a", "{rate/s}", "{rate/s[0]}"), ("b", "{ms:range}", "{ms[0]:.1f}")]
    assert tables.Measurements(("All", "First:"), rows).render(results).splitlines() == [
        "| All | First |",
        "|---|---:|",
        "| 2,000 / 3 | 2,000 |",
        "| 2 to 9 | 5.0 |",
        "",
        "Measured on 2026-01-31 with `python -m scripts.soak a b` (2 cores).",
    ]


def test_figures_that_a_part_did_not_report_are_left_out(tmp_path: Path) -> None:
    results = _stored(tmp_path, a=Outcome(False, {"failure": "no leader"}, 0.1))
    assert tables.Measurements(("Rate",), [("a", "{rate}"), ("b", "{rate}")]).render(results) == "Not measured yet."


@pytest.mark.parametrize("passed", [True, False])
def test_the_headlines_claim_that_no_write_was_lost_only_after_a_run_that_passed(tmp_path: Path, passed: bool) -> None:
    outcome = Outcome(passed, {"rounds": 20, "longest gap s": 1.5, "acknowledged writes": 1000}, 1.0)
    text = tables.headlines(_stored(tmp_path, **{"kill-leader": outcome}))
    assert ("none of 1,000 acknowledged writes was lost" in text) == passed


@pytest.mark.parametrize("name", performance.TABLES)
def test_every_row_of_the_performance_page_finds_its_figures(name: str) -> None:
    measurements = performance.TABLES[name]
    lines = measurements.render(Result.read_all(soak.RESULTS)).splitlines()
    assert sum(line.startswith("| ") for line in lines) == 1 + len(measurements.rows)
