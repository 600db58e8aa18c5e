"""Who may install Debian packages does; everybody else is told how, at once."""

import shutil
import subprocess

import pytest

from tests.repo.sources import ROOT

BY_HAND = "missing: strace curl. As root: apt-get update && apt-get install strace curl\n"


@pytest.fixture
def install(tmp_path):
    """Runs the script with these shell scripts as the only programs: its answer, and what apt-get was asked for."""
    for name in ("bash", "env"):
        (tmp_path / name).symlink_to(shutil.which(name))

    def install(**programs):
        for name, text in programs.items():
            program = tmp_path / name.replace("_", "-")
            program.write_text(f"#!/bin/sh\n{text}\n")
            program.chmod(0o755)
        command = [ROOT / "scripts" / "apt-install", "strace", "curl"]
        environment = {"PATH": str(tmp_path)}
        answer = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        asked = tmp_path / "asked"
        return answer, asked.read_text().splitlines() if asked.exists() else []

    return install


APT_GET = 'echo "$1" >>"${0%/*}/asked"'


@pytest.mark.parametrize(
    "programs",
    [{"id": "echo 0"}, {"id": "echo 1000", "sudo": '[ "$1" != -n ] || exit 0; exec "$@"'}],
    ids=["root", "sudo without a password"],
)
def test_who_may_installs(install, programs):
    answer, asked = install(apt_get=APT_GET, **programs)
    assert (answer.returncode, asked) == (0, ["update", "install"])


@pytest.mark.parametrize(
    "programs",
    [{"id": "echo 1000"}, {"id": "echo 1000", "sudo": "exit 1"}],
    ids=["no sudo", "sudo with a password, and nobody to type it"],
)
def test_who_may_not_is_told_the_command(install, programs):
    answer, asked = install(apt_get=APT_GET, **programs)
    assert (answer.returncode, answer.stderr, asked) == (1, BY_HAND, [])


def test_without_apt_the_packages_are_named(install):
    answer, _ = install(id="echo 0")
    assert answer.returncode == 1
    assert answer.stderr.startswith("missing: strace curl. This system has no apt-get")
