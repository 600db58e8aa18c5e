from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from scripts import performance_plots, report
from scripts.performance_tables import BLOCKS
from scripts.results import Result

PAUSES = {"Leader is killed": {"Ostraka": {"pause s": [0.1, 0.3, 0.2]}, "etcd": {"pause s": [1.0, 1.5, 2.0]}}}
FAILOVER = Result("failover", "abc123", "2026-01-31", "2 cores", {"rounds": 3}, PAUSES, {"etcd": "3.5.0"})


def test_a_result_is_stored_with_all_its_rounds(tmp_path: Path) -> None:
    FAILOVER.write(tmp_path)
    assert Result.read_all(tmp_path) == {"failover": FAILOVER}
    assert '"pause s": [0.1, 0.3, 0.2]' in (tmp_path / "failover.json").read_text()


def test_a_table_shows_medians_and_ranges() -> None:
    row = "| Leader is killed | 0.20 (0.10\N{EN DASH}0.30) | 1.50 (1.00\N{EN DASH}2.00) |"
    assert row in BLOCKS["failover"].render({"failover": FAILOVER}).splitlines()


def test_a_block_without_a_result_names_the_command_that_measures_it() -> None:
    text = BLOCKS["headlines"].render({"failover": FAILOVER})
    assert text == "Run `python -m scripts.report python-clients` to measure this."


def test_the_results_of_one_run_are_described_once() -> None:
    results = {"failover": FAILOVER, "locks": replace(FAILOVER, part="locks", versions={"Redis": "7"})}
    assert BLOCKS["provenance"].render(results) == (
        "Measured on 2026-01-31 with `python -m scripts.report` at commit `abc123`, on 2 cores. "
        "Versions: Redis 7, etcd 3.5.0."
    )


def test_results_of_different_runs_are_told_apart() -> None:
    results = {"failover": FAILOVER, "locks": replace(FAILOVER, part="locks", date="2026-02-01")}
    first, second = BLOCKS["provenance"].render(results).split("\n\n")
    assert first.startswith("Measured on 2026-01-31 with `python -m scripts.report failover`")
    assert second.startswith("Measured on 2026-02-01 with `python -m scripts.report locks`")


@pytest.mark.long
def test_every_plot_with_results_is_a_valid_picture(tmp_path: Path) -> None:
    results = {"failover": FAILOVER, **Result.read_all(report.RESULTS)}
    performance_plots.write_all(results, tmp_path)
    expected = [plot.file for plot in performance_plots.PLOTS if results.keys() >= set(plot.parts)]
    assert sorted(file.name for file in tmp_path.iterdir()) == sorted(expected)
    for file in tmp_path.iterdir():
        assert ElementTree.parse(file).getroot().tag.endswith("svg")


def test_exactly_the_benchmarks_have_stored_results() -> None:
    assert sorted(Result.read_all(report.RESULTS)) == sorted(part.name for part in report.PARTS)
