"""`make soak` stores nothing and fails if a campaign fails. `make report` stores the figures of completed runs."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts import report, soak
from scripts.parts import Part
from scripts.results import Result

PARTS = [Part("crashes", "demo 0 1", "Fails."), Part("works", "demo 7 0", "Works.")]


@pytest.fixture
def demo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the parts with a program that prints a figure and then exits with the given status."""
    program = "import json, sys; print('working'); print(json.dumps({'rate': sys.argv[1]})); sys.exit(int(sys.argv[2]))"
    (tmp_path / "demo.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["program"])
    monkeypatch.setattr(soak, "PARTS", PARTS)
    for name, value in {"PARTS": PARTS, "RESULTS": tmp_path, "BLOCKS": (), "_commit": lambda: "abc123"}.items():
        monkeypatch.setattr(report, name, value)


@pytest.mark.usefixtures("demo")
def test_the_soak_continues_after_a_failure_and_then_fails(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=r"^Failed: crashes$"):
        soak.main()
    assert capsys.readouterr().out.endswith('== works: Works.\nworking\n{"rate": "7"}\n')


@pytest.mark.usefixtures("demo")
def test_only_the_named_parts_run(capsys: pytest.CaptureFixture[str]) -> None:
    sys.argv.append("works")
    soak.main()
    assert capsys.readouterr().out.endswith("All parts passed.\n")
    sys.argv.append("other")
    with pytest.raises(SystemExit):
        soak.main()
    assert "no such part: other" in capsys.readouterr().err


@pytest.mark.usefixtures("demo")
def test_the_report_keeps_the_previous_figures_of_a_failed_run(tmp_path: Path) -> None:
    Result("crashes", "old", "2026-01-31", "2 cores", {"rate": "5"}).write(tmp_path)
    with pytest.raises(SystemExit, match=r": crashes$"):
        report.main()
    stored = {name: (each.commit, each.figures) for name, each in Result.read_all(tmp_path).items()}
    assert stored == {"crashes": ("old", {"rate": "5"}), "works": ("abc123", {"rate": "7"})}


def test_the_program_of_every_part_exists() -> None:
    assert [part.name for part in (*soak.PARTS, *report.PARTS) if not find_spec(part.command.split()[0])] == []
