"""scripts/tools installs grpcurl and etcd only if they are missing, and works without a conda client or apt-get."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.repo.sources import ROOT

FAKE_INSTALLER = """
echo "$@" >> calls
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$2/bin"
cp "$0" "$2/bin/grpcurl"
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A directory with the script, an empty .venv, and a directory `bin` that is the script's whole PATH."""
    for directory in ("scripts", ".venv/bin", "bin"):
        (tmp_path / directory).mkdir(parents=True)
    shutil.copy(ROOT / "scripts" / "tools", tmp_path / "scripts")
    write_program(tmp_path / "scripts" / "apt-install")
    write_program(tmp_path / "scripts" / "apt-extract")
    for name in ("bash", "cp", "dirname", "ln", "mkdir", "sort"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    return tmp_path


def write_program(path: Path, body: str = "") -> None:
    path.write_text(f"#!/bin/sh\n{body}")
    path.chmod(0o755)


def run_tools(checkout: Path) -> subprocess.CompletedProcess[str]:
    environment = {"PATH": str(checkout / "bin")}
    return subprocess.run([checkout / "scripts" / "tools"], env=environment, capture_output=True, text=True, check=True)


@pytest.mark.parametrize("installer", ["micromamba", "mamba", "conda"])
def test_grpcurl_is_installed_once_and_only_from_conda_forge(checkout: Path, installer: str) -> None:
    write_program(checkout / "bin" / installer, FAKE_INSTALLER)
    run_tools(checkout)
    run_tools(checkout)
    (call,) = (checkout / "calls").read_text().splitlines()
    assert call.endswith("--override-channels --channel conda-forge grpcurl")
    assert (checkout / ".venv" / "bin" / "grpcurl").is_file()


def test_a_grpcurl_on_the_path_is_preferred(checkout: Path) -> None:
    write_program(checkout / "bin" / "micromamba", FAKE_INSTALLER)
    write_program(checkout / "bin" / "grpcurl")
    run_tools(checkout)
    assert not (checkout / "calls").exists()


def test_without_a_conda_client_the_script_succeeds_and_explains_the_options(checkout: Path) -> None:
    assert "Put grpcurl on the PATH" in run_tools(checkout).stderr


def test_etcd_and_haproxy_are_extracted_once(checkout: Path) -> None:
    extract = 'echo "$@" >> calls; case $* in *etcd*) set etcd etcdctl ;; *) set haproxy ;; esac'
    write_program(checkout / "scripts" / "apt-extract", f'{extract}; for each; do cp "$0" .venv/bin/$each; done')
    run_tools(checkout)
    run_tools(checkout)
    calls = (checkout / "calls").read_text().splitlines()
    assert calls == [".venv/bin etcd-server etcd-client", "--with-libraries .venv/bin haproxy"]


def test_the_script_succeeds_if_etcd_cannot_be_downloaded(checkout: Path) -> None:
    write_program(checkout / "scripts" / "apt-extract", "exit 1")
    assert "etcd is not installed" in run_tools(checkout).stderr
