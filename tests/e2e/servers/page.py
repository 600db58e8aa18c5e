"""Provides the programs of docs/develop/processes.md to the tests that run them."""

import re
from collections.abc import Callable
from pathlib import Path

from ostraka._util.clock import BootClock, block_thread
from tests.repo.sources import ROOT

HANG_S = 60


def write_programs(directory: Path) -> None:
    page = (ROOT / "docs/develop/processes.md").read_text()
    for code, file in re.findall(r"^```py\n(# (\S+)\n.*?)^```$", page, flags=re.DOTALL | re.MULTILINE):
        (directory / file).write_text(code)


def wait_until(condition: Callable[[], object], what: str) -> None:
    clock = BootClock()
    deadline = clock.now() + HANG_S
    while not condition():
        assert clock.now() < deadline, f"timed out waiting until {what}"
        block_thread(0.05)
