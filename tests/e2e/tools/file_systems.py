"""Small file systems, on which a test can let a node run out of space."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.harness import tool


@contextmanager
def small_file_system(directory: Path, size_bytes: int) -> Iterator[None]:
    """Mount an empty file system of this size at `directory`. Without root privileges, the test is skipped."""
    with mounted(directory, "-t", "tmpfs", "-o", f"size={size_bytes}", "ostraka-test"):
        yield


@contextmanager
def mounted(directory: Path, *arguments: str | Path) -> Iterator[None]:
    """Run `mount` with these arguments for `directory`. Without root privileges, the test is skipped."""
    directory.mkdir(parents=True, exist_ok=True)
    if subprocess.run([tool("mount"), *arguments, directory]).returncode:
        pytest.skip("only root can mount a file system")
    try:
        yield
    finally:
        subprocess.run([tool("umount"), "--lazy", directory], check=True)
