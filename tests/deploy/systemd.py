"""The unit of deploy/systemd, and what it forbids a node, held against what a node does.

Only a running systemd enforces SystemCallFilter=, RestrictAddressFamilies= and MemoryDenyWriteExecute=. strace tells of
the calls that it would refuse.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.e2e.commands import output
from tests.e2e.harness import tool
from tests.repo.sources import ROOT

FILE = ROOT / "deploy" / "systemd" / "ostraka.service"

BACKUP = FILE.with_name("ostraka-backup.service")

TRACE = "/trace"
"""Where the traced process finds the file for its trace."""

JUDGED = {"mmap", "mprotect", "pkey_mprotect", "socket"}
"""Calls that are allowed with some arguments."""


def setting(name: str, unit: Path = FILE) -> str:
    """What the unit has for it, on one or more lines."""
    values = re.findall(rf"^{name}=(.*)$", unit.read_text(), re.MULTILINE)
    assert values, f"the unit has no {name}="
    return " ".join(values)


def tracing() -> list[str]:
    """Begins the command of a process whose calls are to be judged. Its process id stays its own (-D)."""
    silent = ",".join(f"?{name}" for name in sorted(_allowed() - JUDGED))
    options = ("-D", "-f", "--seccomp-bpf", "-qq", "-e", "signal=none")
    return [tool("strace"), *options, "-e", f"trace=!{silent}", "-o", TRACE]


def refused(trace: str) -> list[str]:
    """The calls that systemd would refuse."""
    assert "socket(" in trace, "a node that did nothing proves nothing"
    return [line for line in trace.splitlines() if not _is_allowed(line)]


def _is_allowed(line: str) -> bool:
    if "resumed>" in line:
        return True  # it is judged by its beginning
    call = re.match(r"\d+ +(\w+)", line)
    assert call, line
    if call[1] == "socket":
        family = re.search(r"AF_\w+", line)
        return family is not None and family[0] in setting("RestrictAddressFamilies").split()
    if call[1] == "mmap":
        return not {"PROT_WRITE", "PROT_EXEC"} <= set(re.findall(r"PROT_\w+", line))
    return call[1] in JUDGED and "PROT_EXEC" not in line


def _allowed() -> set[str]:
    """What `@group ...` allows and, on a line with a tilde, `~@group ...` does not take back."""
    allowed, _, taken = setting("SystemCallFilter").partition("~")
    return set(_calls(allowed)) - set(_calls(taken))


def _calls(names: str) -> Iterator[str]:
    for name in names.split():
        yield from _calls(_group(name)) if name.startswith("@") else [name]


@cache
def _group(name: str) -> str:
    lines = output(tool("systemd-analyze"), "syscall-filter", "--no-pager", name).splitlines()
    return " ".join(line for line in lines[1:] if not line.strip().startswith("#"))
