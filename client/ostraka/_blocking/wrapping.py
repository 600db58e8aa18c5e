"""Derives the blocking methods of the synchronous classes from their asyncio counterparts."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from ostraka._blocking.loop_thread import LoopBlocked, Portal, is_loop_thread

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Inner = TypeVar("Inner")
Documented = TypeVar("Documented")


class Wrapper(Generic[Inner]):
    """Wraps an asyncio object, and blocks the calling thread while its methods run."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        """Wrap an asyncio object for synchronous use.

        Applications use `Client.lock`, `Client.lease`, `Client.election` or `Client.transaction` instead.
        """
        self._portal = portal
        self._inner = inner

    def _here(self) -> Self:
        """Return the object that serves the calls of the current thread."""
        return self


def unwrapped(wrapper: object) -> Any:
    """Return the asyncio object inside a blocking one. Any other object is returned unchanged."""
    return getattr(wrapper, "_inner", wrapper)


def for_threads(docstring: str) -> str:
    """Rewrite the examples in the docstring of an asyncio class or method for threads."""
    return re.sub(r"\bawait |\basync (?=with |for |def )", "", docstring)


def documented_like(original: object) -> Callable[[Documented], Documented]:
    """Copy the docstring of an asyncio class or method, with its examples rewritten for threads.

    Editors do not run this code, so `python -m scripts.blocking_docs` also writes that docstring into the source.
    """

    def decorate(twin: Documented) -> Documented:
        twin.__doc__ = original.__doc__ and for_threads(original.__doc__)
        return twin

    return decorate


def blocking_method(
    method: Callable[Concatenate[Any, Parameters], Coroutine[Any, Any, Result]],
    *,
    is_short: bool = False,
) -> Callable[Concatenate[Wrapper[Any], Parameters], Result]:
    """Return a blocking version of an asyncio method. `is_short` is explained in `Portal`."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: Wrapper[Any], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        try:
            return self._portal.run(method(self._inner, *args, **kwargs), is_short=is_short)
        except LoopBlocked:
            if not is_loop_thread():  # The call has run, and a callback has raised the exception.
                raise
        here = self._here()
        return here._portal.complete(method(here._inner, *args, **kwargs))

    return call
