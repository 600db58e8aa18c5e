"""`make soak` stores nothing and fails if a campaign fails. `make report` stores the figures of completed runs."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts import report, soak
from scripts.documents import Block
from scripts.parts import Part
from scripts.results import Result

PARTS = [Part("crashes", "demo 0 1", "Fails."), Part("works", "demo 7 0", "Works.")]


@pytest.fixture
def demo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the parts with a program that prints a figure and then exits with the given status."""
    result = "json.dumps({'setup': {'rate': sys.argv[1]}, 'loads': {}, 'versions': {}})"
    program = f"import json, sys; print('working'); print({result}); sys.exit(int(sys.argv[2]))"
    (tmp_path / "demo.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("BENCH_ETCD", "unused")
    monkeypatch.setattr(sys, "argv", ["program"])
    monkeypatch.setattr(soak, "PARTS", PARTS)
    for name, value in {"PARTS": PARTS, "RESULTS": tmp_path, "BLOCKS": (), "_commit": lambda: "abc123"}.items():
        monkeypatch.setattr(report, name, value)


@pytest.mark.usefixtures("demo")
def test_the_soak_continues_after_a_failure_and_then_fails(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=r"^Failed: crashes$"):
        soak.main()
    result = '{"setup": {"rate": "7"}, "loads": {}, "versions": {}}'
    assert capsys.readouterr().out.endswith(f"== works: Works.\nworking\n{result}\n")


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
    Result("crashes", "old", "2026-01-31", "2 cores", {"rate": "5"}, {}, {}).write(tmp_path)
    with pytest.raises(SystemExit, match=r": crashes$"):
        report.main()
    stored = {name: (each.commit, each.setup) for name, each in Result.read_all(tmp_path).items()}
    assert stored == {"crashes": ("old", {"rate": "5"}), "works": ("abc123", {"rate": "7"})}


@pytest.mark.usefixtures("demo")
def test_a_result_survives_a_failure_to_render_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "BLOCKS", [Block("absent", "README.md", str)])
    with pytest.raises(ValueError, match="has no block absent"):
        report.main()
    assert list(Result.read_all(tmp_path)) == ["works"]


@pytest.mark.usefixtures("demo")
def test_rendering_again_runs_no_part(tmp_path: Path) -> None:
    sys.argv.append("--render")
    report.main()
    assert Result.read_all(tmp_path) == {}


def test_the_program_of_every_part_exists() -> None:
    assert [part.name for part in (*soak.PARTS, *report.PARTS) if not find_spec(part.command.split()[0])] == []
