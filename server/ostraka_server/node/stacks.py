"""Writes the stacks of all threads on SIGUSR1. That works even if the event loop is stuck or a thread holds the GIL."""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
from pathlib import Path

from ostraka_server.logging_setup import fields

STACKS_FILE = "stacks.txt"

log = logging.getLogger("ostraka.node")


def dump_stacks_into(data_dir: Path) -> None:
    """Append the stacks to a file in the data directory from now on. The handler cannot open it, so it stays open."""
    try:
        descriptor = os.open(data_dir / STACKS_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    except OSError as error:
        log.warning("SIGUSR1 will write the stacks to standard error", extra=fields(why=str(error)))
    else:
        faulthandler.register(signal.SIGUSR1, descriptor)
