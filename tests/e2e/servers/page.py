"""Provides the programs of docs/develop/processes.md to the tests that run them."""

import re
from pathlib import Path

from tests.repo.sources import ROOT


def write_programs(directory: Path) -> None:
    page = (ROOT / "docs/develop/processes.md").read_text()
    for code, file in re.findall(r"^```py\n(# (\S+)\n.*?)^```$", page, flags=re.DOTALL | re.MULTILINE):
        (directory / file).write_text(code)
