"""Runs the command of `ostraka watch --exec` for one event.

The event reaches the command only in environment variables and files. Its standard input is an unlinked file instead of
a pipe, so the command may read any part of the value, or none of it. It runs without the supervisor of `ostraka lock`,
because starting one for each event would cost far more than most commands do.
"""

import asyncio
import base64
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from ostraka._util.clock import BootClock
from ostraka_cli.common.process.child import PolledChild
from ostraka_cli.common.process.guarded_command import Guard, GuardedCommand, StopPolicy, report_start_error
from ostraka_cli.common.process.signals import Signals
from ostraka_cli.common.process.subreaper import original_environment
lazy from ostraka._protocol.position import Position
lazy from ostraka._protocol.values import Event

VARIABLE_PREFIX = "OSTRAKA_EVENT_"
_POLICY = StopPolicy(kill_after=5.0, leave_background=True)


async def run_for_event(script: str, event: Event, position: Position | None, signals: Signals) -> int:
    """Run `script`, forward signals to it, and return its exit code."""
    # Windows gets no shell, because cmd.exe would parse the contents of the variables that it expands.
    words = shlex.split(script) if sys.platform == "win32" else ["/bin/sh", "-c", script]
    variables = _variables(event, position)
    previous_receiver = signals.receiver
    with ExitStack() as files:
        value = files.enter_context(TemporaryFile())
        value.write(event.value)
        value.seek(0)
        if event.prev is not None:
            variables["PREV_FILE"] = files.enter_context(_file_with(event.prev.value))

        # The variables of an enclosing `ostraka watch --exec` must not be mistaken for those of this event.
        environment = {
            name: text for name, text in original_environment().items() if not name.startswith(VARIABLE_PREFIX)
        }
        environment |= {VARIABLE_PREFIX + name: text for name, text in variables.items()}
        try:
            started = PolledChild(words, environment, stdin=value.fileno())
        except OSError as error:
            return report_start_error(words[0], error)
        no_lock = Guard("", is_held=lambda: True, lost=asyncio.Event())
        try:
            return await GuardedCommand(words[0], started, no_lock, _POLICY, BootClock()).run(signals)
        finally:
            signals.receiver = previous_receiver  # `run` leaves all signals ignored, but the watch continues.


@contextmanager
def _file_with(data: bytes) -> Iterator[str]:
    """Provide the path of a temporary file that contains `data`, and that only this user can read."""
    with TemporaryDirectory(prefix="ostraka-watch-") as directory:
        path = Path(directory, "prev")
        path.write_bytes(data)
        yield str(path)


def _variables(event: Event, position: Position | None) -> dict[str, str]:
    """Return the variables that describe an event, by their names without the prefix."""
    variables = {
        "KIND": event.kind,
        "KEY_BASE64": base64.b64encode(event.key).decode(),
        "REVISION": str(event.revision),
        "CREATE_REVISION": str(event.create_revision),
        "VERSION": str(event.version),
        "LEASE": str(event.lease),
        "INITIAL": str(int(event.initial)),
        "MORE": str(int(event.more)),
        "POSITION": "" if position is None else str(position),
    }
    # A key that a variable cannot hold is omitted, because a truncated or escaped key could be mistaken for another.
    if b"\0" not in event.key:
        with suppress(UnicodeDecodeError):  # Variables on Windows must be valid Unicode.
            variables["KEY"] = os.fsdecode(event.key)
    return variables
