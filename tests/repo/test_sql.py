"""No SQL statement has numbered parameters, which Python 3.12.0 to 3.12.3 mistake for named ones, and warn about."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.repo.sources import SHIPPED, check_each, python_files

HAS_SQL = re.compile(r"\b(SELECT|INSERT|UPDATE|DELETE FROM|sqlite3)\b")
NUMBERED = re.compile(r"""(?:^|[\s(,=<>"'])\?[0-9{%]""")
"""A question mark that begins a word, and is followed by a digit or by a placeholder for one."""


def numbered_parameters(path: Path) -> Iterator[str]:
    source = path.read_text()
    if HAS_SQL.search(source):
        for number, line in enumerate(source.splitlines(), 1):
            if NUMBERED.search(line):
                yield f"line {number}: use `?` or `:name` instead of a numbered parameter"


@pytest.mark.broad
def test_no_statement_has_numbered_parameters() -> None:
    check_each(python_files(*SHIPPED), numbered_parameters)


@pytest.mark.parametrize(
    ("parameter", "is_found"), [("?1", True), ("(?2)", True), ("f'?{number}'", True), ("?", False), (":key", False)]
)
def test_the_check_finds_literal_and_generated_numbers(parameter: str, is_found: bool, tmp_path: Path) -> None:
    module = tmp_path / "module.py"
    module.write_text(f"SELECT value FROM kv WHERE key = {parameter}")
    assert bool(list(numbered_parameters(module))) is is_found
