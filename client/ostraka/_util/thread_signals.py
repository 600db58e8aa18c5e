"""Keeps the application's signals away from the SDK's threads.

The kernel delivers a signal to any thread that does not block it, but Python runs handlers only on the main thread. If
another thread takes the signal, the main thread's system call is not interrupted, and the handler runs late. A process
of Celery's pool then exits just after it has taken the lock that all other processes need.

A subprocess inherits the mask of its thread, so the application's own functions run with the application's mask.
"""

import _signal  # type: ignore[import-not-found]
import _thread
import os
import threading
from collections.abc import Callable
from contextvars import Context
from typing import Final

# The signals of faults and of profilers concern the thread that causes them, so they are not among these.
_NAMES: Final = "SIGHUP SIGINT SIGQUIT SIGTERM SIGUSR1 SIGUSR2 SIGALRM SIGCHLD SIGCONT SIGTSTP SIGWINCH SIGIO SIGURG"
SIGNALS: Final = frozenset[int](getattr(_signal, name) for name in _NAMES.split() if hasattr(_signal, name))

# The function in `signal` converts its result to enum members, which takes ten times as long as the system call.
_change_mask: Final[Callable[[int, object], set[int]] | None] = getattr(_signal, "pthread_sigmask", None)

_blocked: Final[dict[int, frozenset[int]]] = {}
"""The signals that each of the SDK's threads blocks although the application does not, by the thread's native id."""


def blocking[**Parameters](function: Callable[Parameters, object]) -> Callable[Parameters, object]:
    """Wrap the main function of a new thread, so that the thread blocks the signals. Call this in its parent thread.

    The parent's own mask is never changed, because an interrupt could keep it from being restored.
    """
    if _change_mask is None:
        return function
    parent = _thread.get_native_id()
    inherited = _blocked.get(parent, frozenset())

    def run(*arguments: Parameters.args, **options: Parameters.kwargs) -> object:
        own = _thread.get_native_id()
        if own == parent:  # gevent has turned the thread into a greenlet, which shares its parent's mask.
            return function(*arguments, **options)

        _blocked[own] = (SIGNALS - _change_mask(_signal.SIG_BLOCK, SIGNALS)) | inherited
        try:
            return function(*arguments, **options)
        finally:
            _blocked.pop(own, None)

    return run


def daemon_thread(function: Callable[[], object], name: str) -> threading.Thread:
    """Return a daemon thread that has not been started. Under gevent, it is a greenlet.

    The thread blocks the application's signals. It begins with an empty context, also where threads inherit their
    creator's, because it outlives the lock's block or the transaction in which it happens to be created.
    """
    return threading.Thread(target=blocking(function), name=name, daemon=True, context=Context())


def call_unblocked[Result](function: Callable[..., Result], *arguments: object) -> Result:
    """Call a function of the application on any thread, with the application's signal mask."""
    blocked = _blocked.get(_thread.get_native_id())
    if blocked is None or _change_mask is None:
        return function(*arguments)

    previous = _change_mask(_signal.SIG_UNBLOCK, blocked)
    try:
        return function(*arguments)
    finally:
        _change_mask(_signal.SIG_SETMASK, previous)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_blocked.clear)
