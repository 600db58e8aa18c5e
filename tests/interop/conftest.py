"""Fixtures of `make interop`, which runs programs that were written for etcd against Ostraka.

The checks are in files named check_*.py, so pytest collects them only with `-o python_files='check_*.py'`. All checks
share one cluster, and each uses keys of its own.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ostraka import Client
from tests.e2e.commands import OSTRAKA
from tests.e2e.foreground import endpoints, in_foreground
from tests.e2e.member import DIES_WITH_US, environment
from tests.interop.programs import SECONDS_MAX, Programs
from tests.interop.store import Store

LOG_LINES = 40


@pytest.fixture(scope="session")
def installed() -> Path:
    return Path(subprocess.check_output([Path(__file__).with_name("install")], text=True).strip())


@pytest.fixture(scope="session")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    directory = tmp_path_factory.mktemp("store")
    command = [*DIES_WITH_US, OSTRAKA, "dev", "--etcd", "--nodes=3", "--base-port=0", "--data-dir=data"]
    with (
        in_foreground(command, directory, environment()) as printed,
        Client(endpoints(printed), timeout=SECONDS_MAX) as client,
    ):
        yield Store(directory / "data" / "cluster.json", client)


@pytest.fixture
def programs(installed: Path, store: Store) -> Iterator[Programs]:
    """The programs of one check. pytest shows the ends of their logs if the check fails."""
    # Other users cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory(prefix="ostraka-interop-") as directory:
        with ExitStack() as cleanup:
            yield Programs(installed, Path(directory), cleanup)
        for log in sorted(Path(directory).glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
            print(f"--- {log.name}", *lines, sep="\n")  # noqa: T201
