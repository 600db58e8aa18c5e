from __future__ import annotations

from pathlib import Path

import pytest

from scripts import report
from scripts.results import Measurements, Result


def _stored(folder: Path, **figures: dict[str, object]) -> dict[str, Result]:
    for name, of_part in figures.items():
        Result(name, "abc123", "2026-01-31", "2 cores", of_part).write(folder)
    return Result.read_all(folder)


def test_measurements_name_their_date_machine_and_command(tmp_path: Path) -> None:
    results = _stored(tmp_path, a={"rate/s": [2000, 3]}, b={"ms": [5, 9, 2]})
    rows = [("a", "{rate/s}", "{rate/s[0]}"), ("b", "{ms:range}", "{ms[0]:.1f}")]
    assert Measurements(("All", "First:"), rows).render(results).splitlines() == [
        "| All | First |",
        "|---|---:|",
        "| 2,000 / 3 | 2,000 |",
        "| 2 to 9 | 5.0 |",
        "",
        "Measured on 2026-01-31 with `python -m scripts.report a b` (2 cores).",
    ]


def test_a_missing_figure_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(LookupError, match="rate"):
        Measurements(("Rate",), [("a", "{rate}")]).render(_stored(tmp_path, a={"ms": 1}))


def test_a_table_without_a_result_names_the_command_that_measures_it(tmp_path: Path) -> None:
    measurements = Measurements(("Rate",), [("a", "{rate}"), ("b", "{rate}"), ("b", "{ms}")])
    text = measurements.render(_stored(tmp_path, a={"rate": 1}))
    assert text == "Run `python -m scripts.report b` to measure these figures."


def test_exactly_the_benchmarks_have_stored_results() -> None:
    assert sorted(Result.read_all(report.RESULTS)) == sorted(part.name for part in report.PARTS)
