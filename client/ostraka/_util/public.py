"""Gives a class that a private module defines the path under which programs import it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Final, ForwardRef

_DEFINING_MODULES: Final[dict[type, str]] = {}


def public[Class: type](module: str) -> Callable[[Class], Class]:
    """Return a decorator after which `repr`, `help` and pickles name a class as a member of `module`."""

    def decorate(kind: Class) -> Class:
        home = _DEFINING_MODULES[kind] = kind.__module__
        kind.__module__ = module

        # `typing.get_type_hints` and pydantic would now look up the annotations' names in the public module.
        kind.__annotations__ = {name: _bound(text, home) for name, text in inspect.get_annotations(kind).items()}
        for name, field in vars(kind).get("__dataclass_fields__", {}).items():
            field.type = kind.__annotations__.get(name, field.type)
        return kind

    return decorate


def defining_module(kind: type) -> str:
    """Return the name of the module that has the source of a class."""
    return _DEFINING_MODULES.get(kind, kind.__module__)


def _bound(annotation: str | ForwardRef, module: str) -> ForwardRef:
    """Return an annotation whose names are resolved in `module`. A named tuple has wrapped its texts already."""
    text = annotation if isinstance(annotation, str) else annotation.__forward_arg__
    return ForwardRef(text, module=module, is_class=True)
