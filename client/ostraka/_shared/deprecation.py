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

_ARGUMENTS_WITH_END: Final = 3  # They are `self`, `key` and `end`.

_POSITIONAL_END: Final = (
    "{0}(a, b) deletes the whole range from a up to b, not two keys: write {0}(a, end=b) for a range. For several "
    "keys, use client.delete_many([a, b]), or delete each of them in a transaction"
)


def warns_of_positional_end(method: Method) -> Method:
    """Decorate a method that takes `key` and `end`, so that a positional `end` warns before anything is deleted.

    The warning is a FutureWarning, because Python hides a DeprecationWarning outside the main module.
    """
    class_name, _, method_name = method.__qualname__.rpartition(".")
    message = _POSITIONAL_END.format(class_name if method_name == "__init__" else method_name)

    def call(*args: Any, **kwargs: Any) -> Any:
        if len(args) == _ARGUMENTS_WITH_END and "end" not in kwargs:
            args, kwargs = _warn_and_move_end(message, args, kwargs)
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if len(args) == _ARGUMENTS_WITH_END and "end" not in kwargs:
            args, kwargs = _warn_and_move_end(message, args, kwargs)
        return await method(*args, **kwargs)

    wrapper: Callable[..., Any] = call_async if inspect.iscoroutinefunction(method) else call
    return cast(Method, functools.wraps(method)(wrapper))


def _warn_and_move_end(
    message: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Warn unless the positional `end` is None, and return the arguments with `end` as a keyword argument.

    A blocking method passes them on to the asyncio client, which must not warn again.
    """
    instance, key, end = args
    if end is not None:
        warnings.warn(message, FutureWarning, stacklevel=_stacklevel_of_application())
    return (instance, key), {**kwargs, "end": end}


def _stacklevel_of_application() -> int:
    """Return the `stacklevel` with which the caller attributes a warning to the first frame outside the SDK."""
    level = 1
    frame = sys._getframe(level)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("ostraka."):
        frame = frame.f_back
        level += 1
    return level
