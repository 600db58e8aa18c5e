"""Describes the machine, which must accompany every published figure, and measures its processes. Needs Linux."""

import os
import platform
import subprocess
from contextlib import suppress
from pathlib import Path


def describe() -> str:
    """Return the cores, CPU model, memory, kernel and Python version on one line."""
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (
        f"{os.cpu_count()} cores of {_processor()}, {memory_gib:.0f} GiB, "
        f"{platform.system()} {platform.release()}, {platform.python_implementation()} {platform.python_version()}"
    )


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time of a process: fields 14 and 15 of its `stat` file, see proc(5)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def tree_cpu_s(root: int) -> float:
    """Return the CPU time of a process and all its descendants, including those that have exited."""
    children: dict[int, list[int]] = {}
    ticks: dict[int, int] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            pid = int(process.name)
            parent = int(fields[1])
            children.setdefault(parent, []).append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))

    def total(pid: int) -> int:
        return ticks[pid] + sum(map(total, children.get(pid, ())))

    return total(root) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pid: int, field: str) -> int:
    """Return a size from the `status` file of a process, such as VmRSS."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) << 10


def disk_writes(path: Path) -> int:
    """Return the number of bytes that have been written to the disk of a path, by any process.

    The counters of a process would be too high, because they count a whole unit of the page cache for each change.
    """
    device = path.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return 512 * int(counters[6])


def disk_bytes(directory: Path) -> int:
    """Return the disk space that a directory uses."""
    usage = subprocess.run(["du", "-sk", directory], capture_output=True, check=False)  # Files may vanish meanwhile.
    return int(usage.stdout.split()[0]) << 10
