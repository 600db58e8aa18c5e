"""scripts/apt-install installs Debian packages if the user may, and otherwise immediately prints the command."""

import shutil
import subprocess

import pytest

from tests.repo.sources import ROOT

MANUAL_INSTRUCTIONS = "missing: strace curl. As root: apt-get update && apt-get install strace curl\n"


@pytest.fixture
def install(tmp_path):
    """A function that runs the script with only the given fake programs, and returns its result and apt calls."""
    for name in ("bash", "env"):
        (tmp_path / name).symlink_to(shutil.which(name))

    def install(**programs):
        for name, text in programs.items():
            program = tmp_path / name.replace("_", "-")
            program.write_text(f"#!/bin/sh\n{text}\n")
            program.chmod(0o755)
        command = [ROOT / "scripts" / "apt-install", "strace", "curl"]
        environment = {"PATH": str(tmp_path)}
        result = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        calls = tmp_path / "asked"
        return result, calls.read_text().splitlines() if calls.exists() else []

    return install


APT_GET = 'echo "$1" >>"${0%/*}/asked"'


@pytest.mark.parametrize(
    "programs",
    [{"id": "echo 0"}, {"id": "echo 1000", "sudo": '[ "$1" != -n ] || exit 0; exec "$@"'}],
    ids=["root", "sudo without a password"],
)
def test_privileged_user_installs_the_packages(install, programs):
    result, calls = install(apt_get=APT_GET, **programs)
    assert (result.returncode, calls) == (0, ["update", "install"])


@pytest.mark.parametrize(
    "programs",
    [{"id": "echo 1000"}, {"id": "echo 1000", "sudo": "exit 1"}],
    ids=["no sudo", "sudo with a password but no terminal"],
)
def test_unprivileged_user_is_shown_the_command(install, programs):
    result, calls = install(apt_get=APT_GET, **programs)
    assert (result.returncode, result.stderr, calls) == (1, MANUAL_INSTRUCTIONS, [])


def test_without_apt_the_packages_are_named(install):
    result, _ = install(id="echo 0")
    assert result.returncode == 1
    assert result.stderr.startswith("missing: strace curl. This system has no apt-get")
