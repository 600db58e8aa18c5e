"""Checks a node's system calls against the restrictions of the unit in deploy/systemd.

Only a running systemd enforces SystemCallFilter=, RestrictAddressFamilies= and MemoryDenyWriteExecute=. The tests use
strace instead to find the calls that systemd would reject.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.e2e.commands import output
from tests.e2e.harness import tool
from tests.repo.sources import ROOT

FILE = ROOT / "deploy" / "systemd" / "ostraka.service"

BACKUP = FILE.with_name("ostraka-backup.service")

FOLLOW = FILE.with_name("ostraka-backup-follow.service")

TRACE = "/trace"
"""The path of the trace file inside the container."""

CONDITIONAL = {"mmap", "mprotect", "pkey_mprotect", "socket"}
"""The system calls that are allowed only with certain arguments."""


def setting(name: str, unit: Path = FILE) -> str:
    """Return the value of a unit's setting, which may be spread over several lines."""
    values = re.findall(rf"^{name}=(.*)$", unit.read_text(), re.MULTILINE)
    assert values, f"the unit has no {name}="
    return " ".join(values)


def tracing() -> list[str]:
    """Return the command prefix that traces a process's system calls. With -D, the process keeps its ID."""
    silent = ",".join(f"?{name}" for name in sorted(_allowed() - CONDITIONAL))
    options = ("-D", "-f", "--seccomp-bpf", "-qq", "-e", "signal=none")
    return [tool("strace"), *options, "-e", f"trace=!{silent}", "-o", TRACE]


LIBFFI_PROBE = "mmap(NULL, 4096, PROT_READ|PROT_WRITE|PROT_EXEC, MAP_PRIVATE|MAP_ANONYMOUS, -1, 0)"
"""The libffi of some Pythons tries this once when ctypes is imported, and continues without it if it is denied."""


def without_probes(calls: list[str]) -> list[str]:
    """Return the traced calls without the first `LIBFFI_PROBE` of each process."""
    first_probes = {call.split()[0]: call for call in reversed(calls) if LIBFFI_PROBE in call}
    return [call for call in calls if call not in first_probes.values()]


def forbidden_calls(trace: str) -> list[str]:
    """Return the traced calls that systemd would reject."""
    assert "socket(" in trace, "the trace must show that the node was active"
    return [line for line in trace.splitlines() if not _is_allowed(line)]


def _is_allowed(line: str) -> bool:
    if "resumed>" in line:
        return True  # The line on which the call started has already been checked.
    call = re.match(r"\d+ +(\w+)", line)
    assert call, line
    if call[1] == "socket":
        family = re.search(r"AF_\w+", line)
        return family is not None and family[0] in setting("RestrictAddressFamilies").split()
    if call[1] == "mmap":
        return not {"PROT_WRITE", "PROT_EXEC"} <= set(re.findall(r"PROT_\w+", line))
    return call[1] in CONDITIONAL and "PROT_EXEC" not in line


def _allowed() -> set[str]:
    """Return the system calls that `@group ...` allows, except those that a `~@group ...` line denies."""
    allowed, _, denied = setting("SystemCallFilter").partition("~")
    return set(_calls(allowed)) - set(_calls(denied))


def _calls(names: str) -> Iterator[str]:
    for name in names.split():
        yield from _calls(_group(name)) if name.startswith("@") else [name]


@cache
def _group(name: str) -> str:
    lines = output(tool("systemd-analyze"), "syscall-filter", "--no-pager", name).splitlines()
    return " ".join(line for line in lines[1:] if not line.strip().startswith("#"))
