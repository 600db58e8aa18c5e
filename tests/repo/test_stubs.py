"""The checked-in stubs match those that are generated from proto/."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from ostraka import v1
from tests.repo import sources

FOLDERS = ("client/ostraka/v1", "client/ostraka/_transport", "server/ostraka_server/wire")


def _stubs(root: Path) -> dict[str, str]:
    found = (path for folder in FOLDERS for path in (root / folder).glob("*_pb2*.py*"))
    return {str(path.relative_to(root)): path.read_text() for path in found}


@pytest.mark.deep
def test_stubs_are_up_to_date(tmp_path: Path) -> None:
    environment = {**os.environ, "VENV": str(Path(sys.prefix))}
    subprocess.run([sources.ROOT / "scripts" / "generate-stubs", tmp_path], env=environment, check=True)
    generated = _stubs(tmp_path)
    checked_in = _stubs(sources.ROOT)
    stale = {name for name in generated.keys() | checked_in.keys() if generated.get(name) != checked_in.get(name)}
    assert stale == set(), "run `make proto`"


def test_without_grpcio_each_grpc_stub_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)
    stubs = list(Path(v1.__file__).parent.glob("*_pb2_grpc.py"))
    assert stubs
    for stub in stubs:
        with pytest.raises(ModuleNotFoundError, match="pip install grpcio"):
            runpy.run_path(str(stub))
