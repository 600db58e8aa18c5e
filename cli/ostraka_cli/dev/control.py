"""The named pipe through which a second `ostraka dev` asks the running one to start a node with an empty directory.

A request is one short line, which the kernel writes atomically. There is no response: the sender watches the cluster.
Unlike a signal to the process ID in cluster.json, a pipe cannot reach an unrelated process.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from ostraka.testing._devcluster.plan import NAME

PIPE = "control.pipe"
_READ_BYTES = 65_536


class Request(NamedTuple):
    """A request to start a new node, or with `wipe`, to restart an existing node without its data."""

    node: str
    wipe: bool = False


@contextmanager
def listening(data_dir: Path) -> Iterator[int | None]:
    """Create the pipe and yield its file descriptor, or None if the file system does not support named pipes."""
    path = data_dir / PIPE
    pipe = None
    with ExitStack() as undo:
        with suppress(OSError):
            path.unlink(missing_ok=True)
            os.mkfifo(path, 0o600)
            undo.callback(path.unlink, missing_ok=True)
            pipe = os.open(path, os.O_RDWR | os.O_NONBLOCK)  # Without a writer, the pipe would always be readable.
            undo.callback(os.close, pipe)
        yield pipe


def receive(pipe: int) -> list[Request]:
    """Return the requests that are waiting in the readable pipe. Other lines are ignored."""
    requests = []
    for line in os.read(pipe, _READ_BYTES).decode(errors="replace").splitlines():
        verb, _, node = line.partition(" ")
        if verb in ("add", "wipe") and NAME.fullmatch(node):
            requests.append(Request(node, wipe=verb == "wipe"))
    return requests


def is_listening(data_dir: Path) -> bool:
    """Return whether an `ostraka dev` that accepts requests is running in the directory."""
    try:
        _write(data_dir, "")
    except OSError:
        return False
    return True


def send(data_dir: Path, request: Request) -> None:
    """Send a request. Raises OSError if no `ostraka dev` is running in the directory."""
    _write(data_dir, f"{'wipe' if request.wipe else 'add'} {request.node}\n")


def _write(data_dir: Path, text: str) -> None:
    pipe = os.open(data_dir / PIPE, os.O_WRONLY | os.O_NONBLOCK)
    try:
        if not stat.S_ISFIFO(os.fstat(pipe).st_mode):
            raise OSError(f"{data_dir / PIPE} is not a named pipe")
        os.write(pipe, text.encode())
    finally:
        os.close(pipe)
