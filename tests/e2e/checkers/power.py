"""Derives the files that a power loss could leave in a directory at any point of a trace.

The model is that of `MemoryDirectory`. Any subset of the sectors written since a file's last sync may survive, and so
may any prefix of the name changes since a directory's last sync. A rename is therefore durable only once its directory
has been synced.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.e2e.checkers.strace import NAMES, OTHERS, Syscall
from tests.server.replica.disk.log.memory import MemoryDirectory

SHARED_MEMORY = "-shm"
"""The suffix of SQLite's shared-memory file. It is never synced, and SQLite recreates it after a power loss."""


SYNCS = ("fsync", "fdatasync")


class Change(NamedTuple):
    """A system call that affects files, and its line number in the trace."""

    order: int
    call: Syscall

    @property
    def syncs(self) -> bool:
        """Whether the call makes data durable."""
        return self.call.name in SYNCS


class Disk:
    """A directory tree, reconstructed by replaying a trace from its start."""

    def __init__(self, root: Path) -> None:
        self._root = str(root)
        self._directories = {self._root: MemoryDirectory()}

    def changes(self, calls: Iterable[Syscall]) -> list[Change]:
        """Return the calls that affect this tree, in order. A write counts at its entry, and a sync at its return."""
        here = [call for call in calls if call.result >= 0 and self._is_here(call)]
        changes = (Change(call.returned if call.name in SYNCS else call.entered, call) for call in here)
        return sorted(changes, key=lambda change: change.order)

    def apply(self, call: Syscall) -> None:
        """Apply a call. Raises ValueError for an unknown call, because a checker must not ignore any."""
        name, target, options = call.name, call.target, call.options.split(", ")
        if target in self._directories:
            if name in SYNCS:
                self._directories[target].sync()
            return
        directory, file = self._place(target)
        match name:
            case "openat":
                if "O_CREAT" in options[0] and file not in directory.list():
                    directory.create(file, 0)
                elif "O_TRUNC" in options[0]:
                    directory.open(file).cut(0)
            case "mkdir":
                directory.create(file, 0)
                self._directories[target] = MemoryDirectory()
            case "rename":
                other, new = self._place(call.paths[1])
                if other is not directory:
                    raise ValueError(f"{call.paths} are in two directories")
                directory.rename(file, new)
            case "unlink":
                directory.remove(file)
            case "pwrite64":
                directory.open(file).write(int(options[-1]), call.data)
            case "write":
                directory.open(file).write(directory.open(file).size, call.data)
            case "fallocate" | "ftruncate":
                directory.open(file).resize(sum(map(int, options[1:])) if name == "fallocate" else int(options[0]))
            case "fsync" | "fdatasync":
                directory.open(file).sync()
            case _:
                raise ValueError(f"{name} of {target}")

    def write_survivors(self, root: Path, random: Random) -> None:
        """Write one possible state after a power loss into `root`, which must not exist yet."""
        self._write(self._root, root, random)

    def _write(self, path: str, to: Path, random: Random) -> None:
        to.mkdir(parents=True)
        for name, data in self._directories[path].after_power_loss(random).items():
            if f"{path}/{name}" in self._directories:
                self._write(f"{path}/{name}", to / name, random)
            elif not name.endswith(SHARED_MEMORY):
                (to / name).write_bytes(data)

    def _is_here(self, call: Syscall) -> bool:
        if call.target.endswith("(deleted)") or (call.name == "openat" and "O_CREAT" not in call.options):
            return False
        named = call.paths if call.name in (*NAMES, *OTHERS) else (call.target,)
        return any(path == self._root or path.startswith(f"{self._root}/") for path in named)

    def _place(self, path: str) -> tuple[MemoryDirectory, str]:
        parent, name = os.path.split(path)
        return self._directories[parent], name


def power_losses(
    root: Path, calls: Iterable[Syscall], of_a_kind: int, random: Random
) -> Iterator[tuple[str, int, Disk]]:
    """Yield up to `of_a_kind` random crash points of each kind, as the kind, the line in the trace and the disk.

    A kind is a call and its target, such as `fdatasync N.segment`. The power fails just before or just after a sync, or
    just after a name has changed. The caller can use `Disk.write_survivors` to get the remaining files.
    """
    changes = Disk(root).changes(calls)
    chosen, disk = _choose(changes, of_a_kind, random), Disk(root)
    for number, change in enumerate(changes):
        kind = _kind(change.call)
        before = number in chosen and change.syncs and random.random() < 0.5
        if before:
            yield kind, change.order, disk
        disk.apply(change.call)
        if number in chosen and not before:
            yield kind, change.order, disk


def _choose(changes: list[Change], of_a_kind: int, random: Random) -> set[int]:
    kinds = dict[str, list[int]]()
    for number, change in enumerate(changes):
        if change.syncs or change.call.name in NAMES:
            kinds.setdefault(_kind(change.call), []).append(number)
    return {number for each in kinds.values() for number in random.sample(each, min(len(each), of_a_kind))}


def _kind(call: Syscall) -> str:
    return f"{call.name} {re.sub('[0-9]+', 'N', os.path.basename(call.target))}"
