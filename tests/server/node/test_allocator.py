"""A node reuses the memory of large messages."""

import os
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc is tuned")

_PROGRAM = """
from resource import RUSAGE_SELF, getrusage
from ostraka_server.node.allocator import tune_allocator

tune_allocator()
for _ in range(3):
    before = getrusage(RUSAGE_SELF).ru_minflt
    copies = [b"x" * (1 << 20) for _ in range(16)]
    del copies
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(**variables: str) -> int:
    return int(subprocess.check_output([sys.executable, "-c", _PROGRAM], env=os.environ | variables))


@pytest.mark.deep
def test_freed_memory_is_reused_unless_the_operator_has_configured_the_allocator() -> None:
    assert 10 * page_faults() < page_faults(MALLOC_TRIM_THRESHOLD_="131072")
