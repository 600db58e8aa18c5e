"""Gives a class that a private module defines the path under which programs import it."""

from collections.abc import Callable
from typing import Final

_DEFINING_MODULES: Final[dict[type, str]] = {}


def public[Class: type](module: str) -> Callable[[Class], Class]:
    """Return a decorator after which `repr`, `help` and pickles name a class as a member of `module`."""

    def decorate(kind: Class) -> Class:
        _DEFINING_MODULES[kind] = kind.__module__
        kind.__module__ = module
        return kind

    return decorate


def defining_module(kind: type) -> str:
    """Return the name of the module that has the source of a class."""
    return _DEFINING_MODULES.get(kind, kind.__module__)
