"""Writes to standard output for a command that runs indefinitely, and whose reader may be slow or may exit."""

import asyncio
import errno
import os
import select
import stat
import sys

from ostraka_cli.common.output.console import write


async def write_now(data: bytes) -> None:
    """Write and flush `data`. While the reader is stalled, the event loop keeps running, so signals are handled.

    A cancellation can leave a part of `data` written only if `data` is longer than PIPE_BUF.
    """
    if sys.platform == "win32":  # Windows cannot wait for a pipe to become writable.
        write(data)
        sys.stdout.flush()
        return
    for start in range(0, len(data), select.PIPE_BUF):  # A writable pipe accepts this much without blocking.
        _, writable, _ = select.select([], [sys.stdout], [], 0)
        if not writable:
            await _until_writable(sys.stdout.fileno())
        write(data[start : start + select.PIPE_BUF])
        sys.stdout.flush()


async def _until_writable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    writable = asyncio.Event()
    loop.add_writer(descriptor, writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(descriptor)


def check_reader() -> None:
    """Raise BrokenPipeError if standard output is a pipe whose reader has exited. Only Linux reports this reliably."""
    if sys.platform == "linux" and stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
        poller = select.poll()
        poller.register(sys.stdout, select.POLLERR)
        if poller.poll(0):
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
