"""Receives signals for `lock`, `elect` and `watch`, so that no catchable signal ends them while their command runs.

On Linux the signals are blocked and read with sigwaitinfo(2). That leaves their dispositions unchanged for the command,
and it reveals whether the terminal sent a signal. Other platforms, and `watch`, use ordinary signal handlers.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, Self

from ostraka_cli.common.exits import SIGNAL_BASE
from ostraka_cli.common.process import subreaper


def _numbers(names: str) -> frozenset[int]:
    return frozenset(getattr(signal, name) for name in names.split() if hasattr(signal, name))


TERMINATING = _numbers("SIGINT SIGTERM SIGHUP SIGQUIT SIGBREAK")
"""The signals that ask a job to exit."""
SUSPENDING = _numbers("SIGTSTP SIGTTIN SIGTTOU")
_HARMLESS = _numbers("SIGWINCH SIGURG SIGINFO")
"""The signals that a process ignores by default."""
_FROM_TERMINAL = _numbers("SIGINT SIGQUIT SIGBREAK SIGWINCH") | SUSPENDING
_NEVER_INTERCEPTED = _numbers("SIGKILL SIGSTOP SIGCHLD SIGCONT")
_HANDLED = TERMINATING | _HARMLESS | _numbers("SIGUSR1 SIGUSR2 SIGALRM SIGVTALRM SIGPROF SIGXCPU")
"""The signals that get a Python handler. Faults such as SIGSEGV are excluded, because a handler cannot recover."""
_SI_KERNEL = 0x80
"""The `si_code` of a signal that the kernel has sent, as it does for the terminal, instead of another process."""


class Received(NamedTuple):
    """A signal that this process received."""

    number: int
    from_terminal: bool
    """Whether the terminal sent the signal, in which case the whole process group has received it."""


class SignalExitCode(int):
    """The exit code 128 + N, which replaces the result of work that signal N has cancelled."""


class Signals:
    """A context manager that takes over all catchable signals. Enter it before any thread is started.

    Signals go to `receiver`, which by default cancels the work passed to `run`. A signal that was ignored or blocked
    when the process started, for example by `nohup`, stays so for this process and for its command.
    """

    def __init__(self, *, has_supervisor: bool = True) -> None:
        """Pass `has_supervisor=False` if commands are started directly, and would inherit blocked signals."""
        self.receiver: Callable[[Received], object] = self._cancel
        self.original_mask: set[int] = set()
        """The signals that were blocked at the start. The command gets the same mask."""
        self._uses_sigwait = has_supervisor and subreaper.is_available()  # A supervisor restores the signal mask.
        self._handlers = {
            int(number): signal.getsignal(number) for number in signal.valid_signals() - _NEVER_INTERCEPTED
        }
        """The original handler of each catchable signal, or None if Python has not installed it."""
        self._intercepted = {number for number, handler in self._handlers.items() if handler is not signal.SIG_IGN}
        self._received: set[Received] = set()
        self._cancelled_by: int | None = None
        """The number of the signal that has cancelled the work, if any."""
        self._task: asyncio.Task[object] | None = None
        self._reader: threading.Thread | None = None
        """The thread that reads the blocked signals. There is none if handlers are used."""
        self._closed = False

    def __enter__(self) -> Self:
        if sys.platform == "linux" and self._uses_sigwait:
            self.original_mask = set(signal.pthread_sigmask(signal.SIG_BLOCK, self._intercepted))
            self._intercepted -= self.original_mask
        else:
            self._intercepted &= _HANDLED
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        if self._received:
            return  # The process is about to exit. A repeated signal, as `timeout` sends, must not change its code.
        if sys.platform == "linux" and self._uses_sigwait:
            if self._reader is not None and self._reader.ident is not None:
                with suppress(ProcessLookupError):  # Any intercepted signal wakes the reader, which then ends.
                    signal.pthread_kill(self._reader.ident, min(self._intercepted))
                self._reader.join()
            signal.pthread_sigmask(signal.SIG_SETMASK, self.original_mask)
        else:
            for number in self._intercepted:
                if self._handlers[number] is not None:
                    signal.signal(number, self._handlers[number])

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T | SignalExitCode:
        """Start delivering signals and return the result of `work`, or an exit code if a signal cancels it."""
        loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        if self._uses_sigwait and self._intercepted:
            self._reader = threading.Thread(target=self._read, args=(loop, threading.get_ident()), daemon=True)
            self._reader.start()
        else:

            def handle(number: int, frame: object) -> None:
                self._post(loop, Received(number, _is_likely_from_terminal(number)))

            for number in self._intercepted:
                signal.signal(number, handle)

        try:
            return await work()
        except asyncio.CancelledError:
            if self._cancelled_by is None or self._task is None:
                raise
            self._task.uncancel()
            return SignalExitCode(SIGNAL_BASE + self._cancelled_by)
        finally:
            self.ignore()

    @property
    def terminating(self) -> int | None:
        """The number of a received signal that asks this process to exit, or None."""
        numbers = {received.number for received in self._received.copy()}  # A signal may arrive during the loop.
        return min(numbers & TERMINATING, default=None)

    def ignore(self) -> None:
        """Discard all further signals. Call this once the exit code is known and only cleanup remains."""
        self.receiver = lambda _: None

    def suspend(self) -> None:
        """Let a received SIGTSTP, SIGTTIN or SIGTTOU suspend this process, and return when it is resumed."""
        if sys.platform == "linux":
            # `_read` has left the signal pending, so the process stops as soon as it is unblocked.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SUSPENDING & self._intercepted)
            signal.pthread_sigmask(signal.SIG_BLOCK, SUSPENDING & self._intercepted)

    def reraise_interrupt(self, code: int) -> None:
        """Terminate this process with SIGINT if Ctrl-C caused the exit code `code`, so that a calling script stops too.

        This is done only if the calling shell may have received the signal as well.

        A shell abandons a loop or script only if its child died from the signal, not if it exited with code 130.
        """
        interrupts = [received for received in self._received if received.number == signal.SIGINT]
        if sys.platform == "win32" or code != SIGNAL_BASE + signal.SIGINT or not interrupts:
            return

        # Unless this process leads its own group, a signal to the group has also reached the shell.
        leads_group = os.getpgrp() == os.getpid()
        if any(received.from_terminal for received in interrupts) or not leads_group:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            if self._uses_sigwait:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
            signal.raise_signal(signal.SIGINT)

    def _read(self, loop: asyncio.AbstractEventLoop, loop_thread: int) -> None:
        """Pass the blocked signals to the event loop until `__exit__`. This runs in the reader thread."""
        if sys.platform != "linux":  # Type checkers know `sigwaitinfo` only after this check.
            return
        while True:
            info = signal.sigwaitinfo(self._intercepted)
            if self._closed:
                return
            if info.si_signo in SUSPENDING:
                # Keep it pending for `suspend`. The kernel discards it if SIGCONT arrives first.
                signal.pthread_kill(loop_thread, info.si_signo)
            from_terminal = info.si_code == _SI_KERNEL and info.si_signo in _FROM_TERMINAL
            self._post(loop, Received(info.si_signo, from_terminal))

    def _post(self, loop: asyncio.AbstractEventLoop, received: Received) -> None:
        self._received.add(received)
        with suppress(RuntimeError):  # The event loop is closed.
            # The lambda looks up the receiver at the delivery, because it may have been replaced by then.
            loop.call_soon_threadsafe(lambda: self.receiver(received))

    def _cancel(self, received: Received) -> None:
        """Handle a signal as its default action would, but exit by cancelling the running task.

        The cancellation lets the client withdraw its pending lock request before the process exits.
        """
        if received.number in SUSPENDING:
            self.suspend()
        elif received.number not in _HARMLESS and self._task is not None:
            self._cancelled_by = received.number
            self._task.cancel()
            self.ignore()


def _is_likely_from_terminal(number: int) -> bool:
    """Guess whether the terminal sent a signal, on platforms that do not report the sender."""
    if number not in _FROM_TERMINAL:
        return False
    if sys.platform == "win32":
        return True
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
