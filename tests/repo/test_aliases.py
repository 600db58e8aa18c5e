"""The old paths of moved modules work for imports, pickles and type checkers. `--rewrite` updates their stubs."""

import importlib
import pickle
import subprocess
import sys

import pytest

import ostraka
from ostraka._aliases import MOVED
from tests.repo.sources import ROOT

STUBS = ROOT / "client" / "ostraka-stubs"


@pytest.mark.parametrize("old", MOVED)
def test_an_old_path_yields_the_same_module(old):
    module = importlib.import_module(old)
    assert module is importlib.import_module(MOVED[old])
    assert module.__spec__.name == MOVED[old]


def test_a_pickle_can_name_a_class_by_its_old_path():
    assert pickle.loads(b"costraka.sync_locks\nLock\n.") is ostraka.Lock  # noqa: S301


@pytest.mark.deep
def test_an_old_module_is_an_attribute_of_the_package_without_an_import():
    program = "import ostraka; assert ostraka.sync_locks.Lock is ostraka.Lock"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_each_public_old_path_has_a_stub(request):
    stubs = {
        STUBS.joinpath(*old.split(".")[1:]).with_suffix(".pyi"): f"from {new} import *  # noqa: F403\n"
        for old, new in MOVED.items()
        if "._" not in old
    }
    if request.config.getoption("--rewrite"):
        for path, text in stubs.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    assert {path: path.read_text() for path in STUBS.rglob("*.pyi")} == stubs, "run this test with --rewrite"


@pytest.mark.deep
def test_mypy_finds_the_types_behind_old_and_current_paths(tmp_path):
    (tmp_path / "program.py").write_text(
        "from typing import assert_type\n"
        "import ostraka\n"
        "from ostraka import tokens\n"
        "from ostraka.cli.dev.ports import HOST\n"
        "from ostraka.sync_locks import Lock\n"
        "assert_type(ostraka.Client().lock(HOST + tokens.PREFIX), Lock)\n"
    )
    command = [sys.executable, "-m", "mypy", "--strict", "program.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
