"""A type checker knows the results of a cache's lookups."""

import subprocess
import sys

import pytest

PROGRAM = """
from collections.abc import Mapping
from typing import assert_type
from ostraka._aio.cache.cache import CacheView

def read(flags: CacheView) -> Mapping[bytes, bytes]:
    assert "a" in flags and b"a" in flags
    assert_type(flags.get("a"), bytes | None)
    assert_type(flags.get("a", 0), bytes | int)
    assert_type(flags.text("a"), str | None)
    assert_type(flags.text("a", "off"), str)
    assert_type(list(flags), list[bytes])
    return flags
"""


@pytest.mark.deep
def test_the_lookups_of_a_cache_have_precise_types(tmp_path):
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "-c", PROGRAM]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
