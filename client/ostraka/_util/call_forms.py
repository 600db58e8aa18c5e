"""Rejects the calls whose positional arguments read like something else, with an error that names the right call.

A signature cannot do that: Python's own error names no remedy, and a parameter does not know how it was passed.
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final, cast

from ostraka._util.byte_strings import Bytes

type _Check = Callable[[str, tuple[Any, ...], Mapping[str, Any]], None]
"""Takes the name of a method or class, its positional arguments without `self`, and its keyword arguments."""


def _checked_by[Target: Callable[..., Any]](check: _Check) -> Callable[[Target], Target]:
    """Return a decorator that runs `check` before each call of a method, or of the constructor of a class."""

    def decorate(target: Target) -> Target:
        name = target.__name__
        method = vars(target)["__init__"] if isinstance(target, type) else target

        def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
            check(name, args, kwargs)
            return method(self, *args, **kwargs)

        async def call_async(self: object, /, *args: Any, **kwargs: Any) -> Any:
            check(name, args, kwargs)
            return await method(self, *args, **kwargs)

        wrapper = functools.update_wrapper(call_async if inspect.iscoroutinefunction(method) else call, method)
        if isinstance(target, type):
            setattr(target, "__init__", wrapper)  # noqa: B010  # Type checkers reject the assignment.
            return target
        return cast(Target, wrapper)

    return decorate


def _check_one_key(name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    if len(args) > 1:
        raise TypeError(
            f"{name}() takes one positional key. For several keys, call it for each one, or use delete_many([a, b]) "
            "outside a transaction. For a range, pass end= or prefix="
        )


def _check_both_bounds(name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    if len(args) == 1 and "end" not in kwargs:
        raise TypeError(
            f"{name}() with one positional argument is ambiguous: pass prefix= for the keys that start with it, or "
            "start= for all keys from there on"
        )


def _check_not_prefix(name: str, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, key_index: int = 0) -> None:
    if len(args) != key_index + 1 or kwargs.get("end") is not None:
        return
    key = args[key_index]
    slash = "/" if isinstance(key, str) else b"/"
    if isinstance(key, Bytes) and key[-1:] == slash:
        raise ValueError(
            f"{name}() would apply only to the one key {key!r:.100}: pass prefix= for the keys that start with it, or "
            "key= for the one key"
        )


rejects_second_key: Final = _checked_by(_check_one_key)
"""Rejects `delete(a, b)`, which deletes two keys in redis-py, and a range in etcd."""

rejects_lone_bound: Final = _checked_by(_check_both_bounds)
"""Rejects `range("acme/")`, which reads like a prefix, but would include all later keys."""

rejects_positional_prefix: Final = _checked_by(_check_not_prefix)
"""Rejects `watch("flags/")`, which reads like a prefix, but would follow one key."""

rejects_revoking_prefix: Final = _checked_by(functools.partial(_check_not_prefix, key_index=2))
"""Rejects `revoke("shop", "write", "orders/")`, which reads like a prefix, but would leave all those keys writable."""
