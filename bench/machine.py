"""Describes the machine, which must accompany every published figure."""

from __future__ import annotations

import os
import platform
import subprocess
from pathlib import Path


def describe() -> str:
    """Return the cores, CPU model, memory, kernel and Python version on one line."""
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (
        f"{os.cpu_count()} cores of {_processor()}, {memory_gib:.0f} GiB, "
        f"{platform.system()} {platform.release()}, {platform.python_implementation()} {platform.python_version()}"
    )


def file_system(path: Path) -> str:
    """Return the type of the file system that contains `path`. On a tmpfs, syncs are free and distort results."""
    answer = subprocess.run(["stat", "--file-system", "--format=%T", path], capture_output=True, text=True, check=True)
    return answer.stdout.strip()


def stolen_cpu_s() -> float:
    """Return the CPU time that a hypervisor has withheld from all cores since boot: `steal` in proc(5)."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK")


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def peak_mib(pid: int) -> int:
    """Return the most memory that a process has had resident. This needs Linux."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) >> 10
