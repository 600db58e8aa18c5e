"""Detects processes in which gRPC cannot work. gRPC starts its own threads with the first call.

- A process that is forked after that call lacks those threads. Its calls would hang or crash, and could disturb the
  parent, with which it shares an epoll instance. This applies even after all clients have been closed, because
  uncollected objects can keep gRPC alive.
- gevent and eventlet replace threads with cooperative ones, and gRPC's threads would never yield.

gRPC's own fork handlers stop its threads at every fork, even for workers that make no calls, and occasionally hang or
abort. They are disabled unless GRPC_ENABLE_FORK_SUPPORT is set, which gRPC reads when it starts.
"""

from __future__ import annotations

import os
import sys
from typing import Final

from ostraka.errors import ClientClosed

LOST: Final = "gRPC cannot work in a process forked after the first call; fork earlier, or use the spawn start method"

_used = False
_lost = False


def mark_used() -> None:
    """Record that gRPC is about to start. Processes that are forked from now on cannot use it."""
    global _used
    _used = True


def is_lost() -> bool:
    """Return whether this process was forked after gRPC had started, and therefore cannot make calls."""
    return _lost


def check_fork() -> None:
    """Raise ClientClosed if this process was forked after gRPC had started."""
    if _lost:
        raise ClientClosed(LOST)


def check_threads() -> None:
    """Raise RuntimeError if gevent or eventlet has replaced the threads of this process."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        culprit = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        culprit = "eventlet"
    else:
        return
    raise RuntimeError(
        f"{culprit} has replaced the threads of this process, and calls over gRPC would hang: use workers with real "
        f"threads instead (`gunicorn --worker-class gthread`, `celery worker --pool threads`)"
    )


def _after_fork_in_child() -> None:
    global _lost
    _lost = _used


os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
