"""Warns of a delete whose end is a positional argument, at run time and in type checkers.

In redis-py, `delete(a, b)` deletes two keys. Here it has always deleted a range, and programs rely on that.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

if TYPE_CHECKING:
    from typing_extensions import deprecated as deprecated
else:

    def deprecated(message):
        """Mark an overload for type checkers, without a dependency on `typing_extensions` at run time."""
        return lambda overload: overload


Method = TypeVar("Method", bound=Callable[..., Any])

_POSITIONAL_END: Final = (
    "{0}(a, b) deletes the whole range from a up to b, not two keys: write {0}(a, end=b) for a range. For several "
    "keys, use client.delete_many([a, b]), or delete each of them in a transaction"
)


def warns_of_positional_end(method: Method) -> Method:
    """Decorate a method that takes `key` and `end`, so that a positional `end` warns before anything is deleted.

    The warning is a FutureWarning, because Python hides a DeprecationWarning outside the main module.
    """
    name = "Delete" if method.__name__ == "__init__" else method.__name__

    def warn_and_move_end(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
        """Return the positional arguments, after moving a third one (after `self` and `key`) to `kwargs`."""
        if len(args) != 3 or "end" in kwargs:
            return args
        instance, key, end = args
        if end is not None:
            # A client with metrics has one more frame between the program and this method.
            is_timed = sys._getframe(2).f_globals.get("__name__") == "ostraka._calls.meter"
            warnings.warn(_POSITIONAL_END.format(name), FutureWarning, stacklevel=4 if is_timed else 3)
        kwargs["end"] = end  # A wrapped method of the asyncio client must not warn again.
        return instance, key

    def call(*args: Any, **kwargs: Any) -> Any:
        args = warn_and_move_end(args, kwargs)
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        args = warn_and_move_end(args, kwargs)
        return await method(*args, **kwargs)

    wrapper: Callable[..., Any] = call_async if inspect.iscoroutinefunction(method) else call
    return cast(Method, functools.wraps(method)(wrapper))
