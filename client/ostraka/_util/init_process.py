"""Makes SIGTERM work in a process that runs as PID 1, such as the main process of a container.

The kernel discards a signal for PID 1 unless the process handles it. A container that is stopped while Python is still
importing modules would therefore keep running until it is killed. This module must stay quick to import.
"""

import os
import signal


def exit_now(number: int, frame: object) -> None:
    """Handle a signal by exiting with the status that its default action would cause."""
    os._exit(128 + number)


def exit_on_sigterm() -> None:
    """As PID 1, exit with status 143 on SIGTERM, like any other process, until another handler is installed."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, exit_now)
