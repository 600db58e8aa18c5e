"""Runs the verification of a store in a subprocess, for a scrub or a snapshot."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from ostraka_server.replica.disk.store.errors import DamagedStore, VerificationInterrupted
from ostraka_server.replica.disk.store.verification import Checks, Progress

SOUND, FAILED, DAMAGED = 0, 1, 2
"""The exit codes of the subprocess that verifies a store: it is intact, could not be checked, or is damaged."""

PROGRESS_PREFIX = "progress "


def verify_file(path: Path, *, ignores_wal: bool = False) -> None:
    """Verify a store's file in a subprocess, and wait for the result. Raises DamagedStore, StoreError."""
    for _ in verify_in_subprocess(path, Checks.ALL, waits=True, ignores_wal=ignores_wal):
        pass


def verify_in_subprocess(path: Path, checks: Checks, *, waits: bool = False, ignores_wal: bool = False) -> Progress:
    """Run `verify_in_steps` in a subprocess, which does not compete with the event loop for the GIL.

    Each step only polls that process, unless it `waits`. Closing the generator kills the process. If the node dies,
    the process ends at its next report. Raises DamagedStore, VerificationInterrupted.
    """
    options = ["--progress", f"--checks={checks.value}"]
    if ignores_wal:
        options.append("--ignore-wal")
    command = (sys.executable, "-P", "-m", "ostraka_server.store", *options, str(path))
    try:
        process = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
    except OSError as error:
        raise VerificationInterrupted(str(path), f"its process could not be started: {error}") from error

    progress = 0.0
    has_reported = False
    message_lines = []
    with process:
        assert process.stdout is not None
        try:
            os.set_blocking(process.stdout.fileno(), waits)
            for lines in _poll_lines(process.stdout.read):
                for line in lines:
                    if line.startswith(PROGRESS_PREFIX):
                        progress = float(line.removeprefix(PROGRESS_PREFIX))
                        has_reported = True
                    else:
                        message_lines.append(line)
                yield progress
            exit_code = process.wait()
        finally:
            process.kill()

    message = " ".join(message_lines)
    # An uncaught exception also exits with FAILED. A usage error exits with DAMAGED, but before the first report.
    has_result = has_reported and exit_code in (SOUND, DAMAGED)
    if not has_result:
        raise VerificationInterrupted(str(path), f"its process ended with status {exit_code} {message}".strip())
    if exit_code == DAMAGED:
        raise DamagedStore(str(path), message)


def _poll_lines(read_pipe: Callable[[], bytes | None]) -> Iterator[list[str]]:
    """Yield the lines of each read until the pipe is closed. A pipe never divides a write as short as a report."""
    while (output := read_pipe()) != b"":
        # A non-blocking read returns None if there is no new output.
        yield [] if output is None else output.decode(errors="replace").splitlines()
