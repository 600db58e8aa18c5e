"""Finds out how much memory the process may use."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

_LIMIT_FILES = {"": "sys/fs/cgroup/{group}/memory.max", "memory": "sys/fs/cgroup/memory/{group}/memory.limit_in_bytes"}
"""The file with a group's limit, by the name of the controller. Version 2 of control groups has no name."""


def available_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the lowest limit of the process's control groups if that is less."""
    machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine_bytes, *_group_limits(root)])


def usable_bytes(configured: int) -> int:
    """Return the available memory, or the setting `limits.memory_bytes` if it is lower and not 0."""
    available = available_bytes()
    return min(configured, available) if configured else available


def _group_limits(root: Path) -> Iterator[int]:
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return

    for line in memberships:
        _, controller, name = line.split(":", 2)
        if controller not in _LIMIT_FILES:
            continue

        own_group = PurePosixPath(name.lstrip("/"))
        for group in (own_group, *own_group.parents):
            limit_file = root / _LIMIT_FILES[controller].format(group=group)
            with suppress(OSError, ValueError):  # A container sees only its own group, and "max" means no limit.
                yield int(limit_file.read_text())
