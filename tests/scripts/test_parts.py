"""`make soak` fails if a campaign fails."""

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts import parts, report, soak
from scripts.parts import Part
from tests.simulation.tiers import TIERS


def test_the_soak_continues_after_a_failure_and_then_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "demo.py").write_text("import sys; print('{}'); sys.exit(int(sys.argv[1]))")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["program"])
    monkeypatch.setattr(soak, "PARTS", [Part("crashes", "demo 1", "Fails."), Part("works", "demo 0", "Works.")])

    with pytest.raises(SystemExit, match=r"^Failed: crashes$"):
        soak.main()
    assert capsys.readouterr().out.endswith("== works: Works.\n{}\n")


def test_the_large_benchmarks_run_only_if_they_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def selected(*names: str) -> list[str]:
        monkeypatch.setattr(sys, "argv", ["program", *names])
        return [part.name for part in parts.select(report.PARTS, parts.parser(report.PARTS, "report", ""))]

    assert {part.name for part in report.PARTS} - {*selected()} == {"large-shard", "many-leases"}
    assert selected("large-shard") == ["large-shard"]


def test_the_program_of_every_part_exists() -> None:
    assert [part.name for part in (*soak.PARTS, *report.PARTS) if not find_spec(part.command.split()[0])] == []


def test_the_soak_runs_every_tier_of_the_simulator() -> None:
    assert {f"simulation-{tier}" for tier in TIERS} <= {part.name for part in soak.PARTS}


def test_the_help_describes_every_part() -> None:
    text = parts.parser(soak.PARTS, "soak", "").format_help()
    assert [part.name for part in soak.PARTS if part.description not in text] == []
