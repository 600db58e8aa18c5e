"""Closes the synchronous clients when the interpreter exits, and serves the calls that are made even later.

The interpreter waits for other threads *before* it runs exit handlers, so an unclosed client would keep the program
from exiting if its loop thread were not a daemon thread. An exit handler closes the remaining clients instead. A later
exit handler or finalizer that uses such a client opens it again. Once no other thread can run, the exiting thread runs
the event loop itself during each call.
"""

import atexit
import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from ostraka._blocking import logs
from ostraka._blocking.call import BlockingCall
from ostraka._blocking.loop.thread import Link, LoopThread, Registration, threads
from ostraka._blocking.waiting import thread_id
from ostraka._util import process
from ostraka.errors import ClientClosed, OstrakaError

EXIT_LOOP_NAME: Final = "exit"


class Shutdown:
    """Tracks how far the exit of the interpreter has progressed."""

    def __init__(self) -> None:
        self.links = weakref.WeakSet[Link]()
        """The links of all blocking clients, whether they are open or closed."""
        self.can_run_threads = True
        """False once the exiting interpreter can run no further thread."""
        self.leak: Callable[[object], object] = process.retain
        """Keeps an object from being finalized. After the exit handlers, it even outlasts the clearing of modules."""
        self._exiting_thread: int | None = None
        """The id of the thread that runs the exit handlers, or None until the interpreter exits."""
        self._has_handler = False

    @property
    def has_begun(self) -> bool:
        """Whether the interpreter is exiting and has begun to close the remaining clients."""
        return self._exiting_thread is not None

    def is_exiting_here(self) -> bool:
        """Return whether the interpreter is exiting, and the caller is the thread that runs the exit handlers."""
        return thread_id() == self._exiting_thread

    def install_handler(self) -> None:
        """Register the exit handler, unless this process has it. `multiprocessing` removes it from a forked worker."""
        if not self._has_handler:
            self._has_handler = True
            atexit.register(_ExitHandler(self))

    def begin_without_handler(self) -> None:
        """Record that the SDK was imported too late for its exit handler to run."""
        self._exiting_thread = thread_id()
        self.can_run_threads = False

    def _close_clients(self) -> None:
        self._exiting_thread = thread_id()
        for link in threads.open_links():
            link.close_at_exit()

    def _on_handler_freed(self) -> None:
        if not self.has_begun:
            self._has_handler = False
            return
        self._close_clients()
        self.can_run_threads = False
        if self.links:
            self.leak = process.leaker()  # A finalizer could no longer import what this needs.


class _ExitHandler:
    """An exit handler that closes the clients, and does so again when Python frees it after the last exit handler."""

    def __init__(self, state: Shutdown) -> None:
        self._state = state

    def __call__(self) -> None:
        _silence_daemon_threads()
        self._state._close_clients()

    def __del__(self) -> None:
        self._state._on_handler_freed()


def _silence_daemon_threads() -> None:
    """Print no traceback for the threads that are still running at exit, whose calls fail when the clients close."""
    running = threading.enumerate()
    report = threading.excepthook

    def report_others(arguments: threading.ExceptHookArgs) -> None:
        if arguments.thread not in running or not issubclass(arguments.exc_type, OstrakaError):
            report(arguments)

    threading.excepthook = report_others


class ExitLoop(LoopThread):
    """An event loop that the exiting thread runs itself during each call, because no other thread can run any more."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._calls: deque[BlockingCall[Any]] = deque()

    def start(self) -> None:
        shutdown.leak(self)  # Nothing runs after the last finalizer, so the clients cannot be closed.

    def submit(self, call: BlockingCall[Any]) -> None:
        if not shutdown.is_exiting_here():
            raise ClientClosed("the interpreter is exiting")
        call.is_alone = False  # The loop could not recall a connection that it has lent.
        self._loop.call_soon(call.begin, self._loop)
        self._calls.append(call)
        if not self.current:  # Otherwise an enclosing call is running the loop, and also runs this call.
            self._run_calls()

    def _run_calls(self) -> None:
        """Run the event loop on this thread until all submitted calls have ended."""
        self._id = thread_id()
        records = list[logs.Handling]()
        try:
            with logs.diverted(records.append):
                while self._calls:
                    self._loop.run_until_complete(self._calls.popleft().ended())
        finally:
            self._id = None

        # A logging handler may call the client, which is possible only now that the loop has stopped.
        for handle in records:
            handle()

    def leave(self, registration: Registration) -> None:
        self.registrations.discard(registration)


shutdown: Final = Shutdown()
shutdown.install_handler()
