"""Detects a uWSGI process that will fork its workers without running Python's fork hooks.

If another thread holds the GIL at that moment, the worker inherits a lock that nothing releases, and hangs.
"""

import logging
import os
import sys
from typing import Final

_FALSE: Final = b"false", b"off", b"no", b"n", b"0"
"""The values with which uWSGI's configuration turns an option off."""

_logger: Final = logging.getLogger("ostraka")
_has_warned = False


def forks_without_hooks() -> bool:
    """Return whether this process must not have a second thread. With `--lazy-apps`, the caller is in a worker."""
    uwsgi = sys.modules.get("uwsgi")  # The server creates this module before it loads the application.
    if uwsgi is None or not hasattr(uwsgi, "masterpid") or uwsgi.worker_id() != 0:
        return False

    master = uwsgi.masterpid()
    will_fork = master == os.getpid() if master else uwsgi.numproc > 1

    hooks = uwsgi.opt.get("py-call-uwsgi-fork-hooks", b"false")
    has_hooks = not isinstance(hooks, bytes) or hooks.lower() not in _FALSE
    return bool(will_fork) and not has_hooks


def warn_of_thread() -> None:
    """Log one warning if a thread is about to start in such a process. Most starts succeed, so this does not raise."""
    global _has_warned
    if not _has_warned and forks_without_hooks():
        _has_warned = True  # This comes first, because a logging handler may use a client.
        _logger.warning(
            "ostraka.Client is starting its background thread in uWSGI's master process, so the workers can hang when "
            "they are forked: run uWSGI with --lazy-apps or --py-call-uwsgi-fork-hooks, or make calls only in workers"
        )
