"""Lets the calls that a block submits to a `ThreadPoolExecutor` inherit that block, as its tasks do.

Python passes no context to such a call, and has no hook for it, so this module wraps `submit` for the whole process.
A process that enters no block is not changed, and a call outside of blocks passes through unchanged.
"""

import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, wraps
from typing import Any
lazy from concurrent.futures import ThreadPoolExecutor

from ostraka._aio.locks import blocks
from ostraka._core.scopes import fenced_blocks


@cache
def follow_blocks() -> None:
    """Wrap `ThreadPoolExecutor.submit`. Only the first call has an effect."""
    try:
        submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    except RuntimeError, ImportError:  # The class cannot be imported once the interpreter exits, so there is no pool.
        return

    @wraps(submit)
    def submit_in_blocks(pool: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if not (fenced_blocks.get() or blocks.by_generator):
            return submit(pool, function, *args, **kwargs)

        call = function if _pickles_calls(pool) else blocks.inheriting(function)
        # `submit` may start a thread, which copies this context in free-threaded Python, and later serves others.
        with fenced_blocks.set(()):
            return submit(pool, call, *args, **kwargs)

    ThreadPoolExecutor.submit = submit_in_blocks  # type: ignore[method-assign]


def _pickles_calls(pool: object) -> bool:
    """Return whether a pool runs its calls in other interpreters, which share no client with this one."""
    return isinstance(pool, getattr(sys.modules.get("concurrent.futures.interpreter"), "InterpreterPoolExecutor", ()))
