"""Runs `ostraka watch` as a real process, with the events that are pickled in the file named by its first argument."""

from __future__ import annotations

import asyncio
import pickle
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

from ostraka.cli.app import run
from ostraka.cli.session import Session
from ostraka.clock import BootClock
from ostraka.position import Position


def position(revision: int) -> Position:
    return Position.at(revision, b"\0", b"")


class ScriptedWatch:
    """Delivers each event as its own revision, and then stays open."""

    def __init__(self, events) -> None:
        self.events, self.position, self.closed = events, position(1), False

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_) -> None:
        pass

    async def poll_revision(self, seconds):
        if not self.events:
            await asyncio.sleep(seconds)
            return []
        self.position = position(self.events[0].revision)
        return [self.events.pop(0)]


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A test run in the background inherits SIG_IGN.
    watch = ScriptedWatch(pickle.loads(Path(sys.argv[1]).read_bytes()))
    client = SimpleNamespace(watch=lambda *_, **options: watch, _clock=BootClock())
    session = Session(connect=lambda *_: nullcontext(client))
    sys.exit(run(["watch", "--prefix", "", *sys.argv[2:]], session))
