"""Parses strace output into the ordered writes, sends, syncs and name changes of a process.

The order of the lines is the order of the events, because strace stops a thread at the entry and the return of each
call until it has logged them. If one call's return precedes another's entry, the first really ended before the second
began.
"""

import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

CALLS = ("pwrite64", "pwritev", "fdatasync", "fsync", "write", "writev", "sendto", "sendmsg", "sendmmsg")
SIZES = ("fallocate", "ftruncate")
NAMES = ("openat", "mkdir", "rename", "unlink")
"""The calls that take a path. The equivalent calls in OTHERS are traced too, so that any use of them is noticed."""
RELATIVE = {"mkdirat": "mkdir", "renameat": "rename", "unlinkat": "unlink"}
"""The calls whose paths are relative to a descriptor. Each is reported as its counterpart, with absolute paths."""
OTHERS = ("creat", "link", "linkat", "open", "renameat2", "rmdir", "truncate")
STRING_BYTES_MAX = 8 << 20  # This exceeds the largest single write of a node.

_LINE = re.compile(r"(?P<thread>\d+) +(?P<time>\d+\.\d+) (?P<rest>.*)")
_ENTRY = re.compile(r"(?P<name>\w+)\(\d+<(?P<target>(?:->|[^>])*)>(?P<gone>\(deleted\))?(?P<arguments>.*)")
_NAMING = re.compile(rf"(?P<name>{'|'.join((*NAMES, *RELATIVE, *OTHERS))})\((?P<arguments>.*)")
_RESUMED = re.compile(r"<\.\.\. \w+ resumed>(?P<end>.*)")
_RESULT = re.compile(r"= (?P<result>-?\d+)(?:<[^>]*>)?\D*$|= \?.*$")
_HEX = re.compile(r"\\x([0-9a-f]{2})")
_BUFFER = re.compile(r'(?:iov_base=|^, )"(?P<hex>[^"]*)"(?P<cut>\.\.\.)?')
_PATH = re.compile(r'(?:<(?P<directory>[^>]*)>, )?"(?P<name>[^"]*)"')
_UNFINISHED = " <unfinished ...>"


@dataclass(frozen=True, slots=True)
class Syscall:
    """One system call. `entered` and `returned` are line numbers in the trace, and the times are in seconds."""

    name: str
    target: str
    """The target of the descriptor: a path, or `TCP:[local->remote]`."""
    data: bytes
    """The data that was written, truncated to the number of bytes that the call returned."""
    entered: int
    returned: int
    entered_at: float
    returned_at: float
    result: int
    paths: tuple[str, ...] = ()
    """The paths of a call that takes paths."""
    options: str = ""
    """The flags and numbers after the last buffer or path, as strace prints them."""


def command(output: Path) -> list[str]:
    """Return the command prefix that traces a process and all of its threads.

    The process keeps its ID (-D), and a restarted process appends to the existing trace (-A).
    """
    calls = f"trace={','.join((*CALLS, *SIZES, *NAMES, *RELATIVE, *OTHERS))}"
    return ["strace", "-A", "-D", "-f", "--seccomp-bpf", "-ttt", "-yy", "-xx", "-s", str(STRING_BYTES_MAX), "-e", calls,
            "-o", str(output)]  # fmt: skip


def parse(lines: Iterable[str]) -> list[Syscall]:
    """Return the completed calls in order of entry. Calls that were in flight when the process exited are omitted.

    Raises ValueError for an unknown line, because a checker must not ignore any.
    """
    return sorted(_calls(lines), key=lambda call: call.entered)


def _calls(lines: Iterable[str]) -> Iterator[Syscall]:
    unfinished: dict[str, tuple[int, float, str]] = {}
    for order, line in enumerate(lines):
        match = _LINE.fullmatch(line.rstrip("\n"))
        if match is None:
            raise ValueError(f"line {order + 1} is not strace's: {line[:200]}")
        thread, time, rest = match["thread"], float(match["time"]), match["rest"]
        if rest.startswith(("+++", "---")):  # The process exited or received a signal.
            continue
        if rest.endswith(_UNFINISHED):
            unfinished[thread] = order, time, rest.removesuffix(_UNFINISHED)
        elif resumed := _RESUMED.fullmatch(rest):
            entered, entered_at, begin = unfinished.pop(thread)
            yield from _call(begin + resumed["end"], entered, order, entered_at, time)
        else:
            yield from _call(rest, order, order, time, time)


def _call(text: str, entered: int, returned: int, entered_at: float, returned_at: float) -> Iterator[Syscall]:
    outcome = _RESULT.search(text)
    if outcome is None:
        raise ValueError(f"line {returned + 1} has no result: {text[-200:]}")
    if outcome["result"] is None:  # The process exited during the call.
        return
    result, times = int(outcome["result"]), (entered, returned, entered_at, returned_at)
    if naming := _NAMING.match(text):
        paths = tuple(_path(*parts) for parts in _PATH.findall(naming["arguments"]))
        name = RELATIVE.get(naming["name"], naming["name"])
        yield Syscall(name, paths[0], b"", *times, result, paths, _options(naming["arguments"]))
    elif entry := _ENTRY.match(text):
        data = b"".join(_buffers(entry["arguments"]))[: max(result, 0)]
        target = _text(entry["target"]) + (entry["gone"] or "")
        yield Syscall(entry["name"], target, data, *times, result, options=_options(entry["arguments"]))


def _path(directory: str, name: str) -> str:
    return os.path.normpath(os.path.join(_text(directory), _text(name)))


def _options(arguments: str) -> str:
    return arguments.rpartition('"')[2].rpartition(") =")[0].strip(", ")


def _buffers(arguments: str) -> Iterator[bytes]:
    for match in _BUFFER.finditer(arguments):
        if match["cut"]:
            raise ValueError(f"strace cut a buffer after {STRING_BYTES_MAX} bytes")
        yield bytes.fromhex(match["hex"].replace("\\x", ""))


def _text(text: str) -> str:
    """Decode the hexadecimal escapes, which strace uses for paths but not for sockets."""
    return _HEX.sub(lambda match: chr(int(match[1], 16)), text)
