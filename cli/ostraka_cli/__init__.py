"""The `ostraka` command. It requires the `cli` extra; `serve`, `dev` and `certs` also require the `server` extra."""

import gc
import io
import os
import sys

from ostraka._util.extras import FOR_CLIENTS, FOR_NODES, missing
from ostraka._util.init_process import exit_on_sigterm
from ostraka_cli.common.exits import Exit
lazy from ostraka_cli.app import run
lazy from ostraka_cli.common.session import Session

STARTUP_OBJECTS_MAX = 200_000
"""Exceeds the number of objects that the imports create, so that a short command never collects garbage."""


def main() -> None:
    """Run the command given on the command line, and exit with its exit code (see `exits.py`)."""
    _open_standard_streams()
    if sys.platform == "win32":
        _write_utf8()
    if missing(FOR_CLIENTS):
        # For commands that run nodes, report all missing packages in one message.
        needed = FOR_NODES if sys.argv[1:2] in (["serve"], ["dev"]) else FOR_CLIENTS
        print(f"Error: {missing(needed)}", file=sys.stderr)
        sys.exit(Exit.NOT_INSTALLED)
    exit_on_sigterm()
    _postpone_first_collection()

    code = run(session=Session(owns_process=True))
    gc.freeze()  # Otherwise the exiting interpreter searches all imported modules for garbage, several times.
    sys.exit(code)


def _postpone_first_collection() -> None:
    """Keep the garbage collector from searching the imported modules. After its first run, it works as usual."""
    usual = gc.get_threshold()

    def restore(phase: str, info: dict[str, int]) -> None:
        gc.callbacks.remove(restore)
        if gc.get_threshold()[0] == STARTUP_OBJECTS_MAX:  # A node, or the handler of a queue, may have set its own.
            gc.set_threshold(*usual)

    gc.set_threshold(STARTUP_OBJECTS_MAX)
    gc.callbacks.append(restore)


def _open_standard_streams() -> None:
    """Open /dev/null for each standard stream that is closed, as after `>&-` or under some daemons.

    Otherwise the next file or socket to be opened would get that descriptor and receive the command's output.
    """
    # Each call returns the lowest free descriptor, and those from 0 to 2 are the standard streams.
    descriptor = os.open(os.devnull, os.O_RDWR)
    while descriptor <= 2:
        descriptor = os.open(os.devnull, os.O_RDWR)
    os.close(descriptor)

    # Python sets a stream to None if its descriptor was closed at the start.
    sys.stdin = sys.stdin or os.fdopen(0)
    sys.stdout = sys.stdout or os.fdopen(1, "w")
    sys.stderr = sys.stderr or os.fdopen(2, "w")


def _write_utf8() -> None:
    """Write text as UTF-8 with plain newlines, like the keys, values and JSON that bypass the text layer.

    On Windows, redirected text would otherwise use the system's code page and CRLF, and one output would mix both.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="backslashreplace", newline="\n")
