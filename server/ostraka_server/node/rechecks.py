"""Repeats the checks of a start while the node runs, because a fault that waits for a restart meets all nodes together.

1. Every `INTERVAL_S`, a worker thread looks at the attributes of the node's files. It runs the checks of `preflight.py`
   only if those have changed, while the checks fail, and every `FULL_INTERVAL_S` for the causes that no file shows.
2. A fault is reported once it has lasted for `TOLERATED_S`. A certificate and its key are replaced one after the other,
   and an editor may delete a file before it writes it.
3. The checks only report. They never stop the node, whose open files may be the last copy of the data.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from ostraka._transport.tls import state_of
from ostraka._util import presence
from ostraka._util.clock import Clock
from ostraka_server.base.config import Config, ConfigError
from ostraka_server.base.logging_setup import LogLimiter
from ostraka_server.base.runner import Runner
from ostraka_server.node import preflight
from ostraka_server.replica.disk.directory.data_directory import IDENTITY_FILE
from ostraka_server.replica.disk.directory.disk_reserve import inode_shortage
from ostraka_server.replica.disk.files_in_use import FilesInUse
from ostraka_server.services.status.problems import Finding, Kind

INTERVAL_S = 2.0
FULL_INTERVAL_S = 60.0
TOLERATED_S = 5.0

log = logging.getLogger("ostraka.node")


class ConfigFile(NamedTuple):
    """A node's configuration file, and the function that combines it with the node's variables and options."""

    path: Path
    load: Callable[[], Config]


class Rechecks:
    """Finds the reasons why a running node would not start again or reconnect."""

    def __init__(
        self, config: Config, file: ConfigFile | None, in_use: FilesInUse, runner: Runner, clock: Clock
    ) -> None:
        """Create the checks for a node that was started with `config`. A `file` that is a pipe is not read again."""
        self._running = config
        self._file = file if file is not None and presence.is_file(file.path) else None
        self._in_use = in_use
        self._runner = runner
        self._clock = clock
        self._log_limiter = LogLimiter(clock)
        self._seen_since: dict[str, float] = {}
        """When each current error was first seen."""
        self._lasting: list[str] = []

        # Only the worker thread uses these.
        self._next = config
        """The last valid configuration in the file, with which the node would start."""
        self._checked_state: object = None
        self._checked_at = -inf
        self._errors: list[str] = []

    def findings(self) -> Iterator[Finding]:
        """Yield the problems that have lasted. This is a check of the `ProblemMonitor`."""
        node = self._running.node
        for error in self._lasting:
            yield Kind.WOULD_NOT_RESTART.problem(
                f"{node} would not start or reconnect, because {error.removesuffix('.')}.",
                f"{node} would not have started or reconnected",
                instance=error,
            )

    async def run(self) -> None:
        """Check until cancelled."""
        clock = self._clock
        while True:
            await clock.sleep(self._pause_s())
            began = clock.now()
            try:
                errors = await self._runner.run(self._check)
            except Exception:
                if self._log_limiter.is_due("rechecks"):
                    log.exception("cannot repeat the checks of a start")
                continue

            self._seen_since = {error: self._seen_since.get(error, began) for error in errors}
            self._lasting = [error for error, since in self._seen_since.items() if began >= since + TOLERATED_S]

    def _pause_s(self) -> float:
        """Return the time until the next round, which is early if a fault's tolerance ends before it."""
        now = self._clock.now()
        remaining = (since + TOLERATED_S - now for since in self._seen_since.values())
        return min([INTERVAL_S, *(seconds for seconds in remaining if seconds > 0)])

    def _check(self) -> list[str]:
        """Run one round in the worker thread."""
        has_lost_files = bool(self._in_use.lost)
        state = self._in_use.permissions(), has_lost_files, self._state_of_files()
        now = self._clock.now()
        if state != self._checked_state or self._errors or now >= self._checked_at + FULL_INTERVAL_S:
            # For lost files, the check of the directory would advise a replacement, which must wait for the backup.
            self._errors = list(self._find_errors(with_directory=not has_lost_files))
            self._checked_state = state
            self._checked_at = now

        errors = list(self._errors)
        with suppress(OSError):  # The check of the directory reports that.
            if shortage := inode_shortage(self._running.data_dir.absolute()):
                errors.append(shortage)
        return errors

    def _find_errors(self, *, with_directory: bool) -> Iterator[str]:
        if self._file is not None:
            try:
                self._next = self._file.load()
            except ConfigError as error:
                yield f"its configuration is invalid: {error}"
        yield from preflight.restart_errors(self._next, with_directory=with_directory)

    def _state_of_files(self) -> list[object]:
        """Return a value that changes with the configuration, the TLS files and the access to the data directory."""
        tls = self._next.tls
        directory = self._next.data_dir
        config_file = None if self._file is None else self._file.path
        read = config_file, tls.cert, tls.key, tls.ca, tls.client_ca, tls.http_ca, directory / IDENTITY_FILE
        written = directory, directory / "log", directory / "LOCK"
        return [*(state_of(file) for file in read if file is not None), *_access_to(written)]


def _access_to(paths: Iterable[Path]) -> Iterator[bool]:
    """Yield whether each path can be used. Its times would change with every write."""
    for path in paths:
        yield os.access(path, os.R_OK | os.W_OK, effective_ids=True)
        yield os.access(path, os.X_OK, effective_ids=True)
