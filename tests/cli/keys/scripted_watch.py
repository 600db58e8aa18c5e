"""Runs `ostraka watch` as a real process, with the events that are listed in the file named by its first argument."""

import ast
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

from ostraka._protocol.position import Position
from ostraka._protocol.values import Event, KeyValue
from ostraka._util.clock import BootClock
from ostraka_cli.app import run
from ostraka_cli.common.session import Session


def position(revision: int) -> Position:
    return Position.at(revision, b"\0", b"")


class ScriptedWatch:
    """Stands in for a client and its watch. It delivers each event as its own revision, and then stays open."""

    def __init__(self, events) -> None:
        self.events, self.position, self.closed = events, position(1), False
        self._core = SimpleNamespace(clock=BootClock())

    def watch(self, *_, **options):
        return self

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_) -> None:
        pass

    async def poll_revision(self, seconds):
        if not self.events:
            await self._core.clock.sleep(seconds)
            return []
        self.position = position(self.events[0].revision)
        return [self.events.pop(0)]


class Offline(Session):
    """A session that never probes its endpoints, which a slow command otherwise does in order to print a hint."""

    def run(self, work, **options):
        return super().run(work, reports_outages=True, **options)


def connect(*_):
    rows = ast.literal_eval(Path(sys.argv[1]).read_text())
    return ScriptedWatch([Event(*fields, prev=prev and KeyValue(*prev)) for fields, prev in rows])


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A test run in the background inherits SIG_IGN.
    sys.exit(run(["watch", "--prefix", "", *sys.argv[2:]], Offline(connect=connect)))
