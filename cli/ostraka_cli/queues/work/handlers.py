"""Finds out which kind of job a handler expects, also through its decorators."""

import inspect
from annotationlib import Format, call_evaluate_function, get_annotations
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, Final, TypeAliasType, TypeVar, get_args, get_origin

from ostraka._aio.queue.typed_jobs import BaseTypedJob
from ostraka._util.aliases import unaliased

LAYERS_MAX: Final = 50
"""Limits the unwrapping of decorators, because wrappers can refer to each other in a cycle."""


@dataclass(frozen=True)
class Typed:
    """The annotation `TypedJob[value_type]`."""

    value_type: Any


class Untyped(Enum):
    """The reason why a handler's annotations give no type for the values of its jobs."""

    ABSENT = auto()
    """No parameter is annotated as a job."""
    PLAIN = auto()
    """The annotation is `Job`, whose values are not decoded."""
    UNKNOWN = auto()
    """The annotation is a `TypedJob` that names no type that exists at run time."""


def is_async(handler: object) -> bool:
    """Return whether every call of a handler returns a coroutine."""
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def wraps_async(handler: object) -> bool:
    """Return whether a handler wraps a coroutine function. It may return the coroutine, or run it itself."""
    return any(map(is_async, _layers(handler)))


def annotated_type(handler: object) -> Typed | Untyped:
    """Return the type of the values that a handler expects, according to its outermost annotation of a job."""
    for function in filter(inspect.isfunction, _layers(handler)):
        names = getattr(inspect.unwrap(function), "__globals__", {})
        for name, annotation in _annotations_of(function).items():
            if name == "return":
                continue
            found = _type_in(annotation, names)
            if found is not Untyped.ABSENT:
                return found
    return Untyped.ABSENT


def _annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's annotations. They are text if one of them can be evaluated only by type checkers."""
    try:
        return get_annotations(function)
    except Exception:  # An annotation is any expression, such as `multiprocessing.Queue[int]`.
        return get_annotations(function, format=Format.STRING)


def _type_in(annotation: Any, names: dict[str, Any]) -> Typed | Untyped:
    """Return what `annotated_type` does, for one annotation. `names` are the global variables of its module."""
    annotation = _evaluated(annotation, names)
    try:
        annotation = unaliased(annotation)
    except Exception:  # Like an annotation, an alias may be meant only for type checkers.
        alias = get_origin(annotation) or annotation
        annotation = (
            call_evaluate_function(alias.evaluate_value, Format.STRING) if isinstance(alias, TypeAliasType) else ""
        )

    origin = get_origin(annotation) or annotation
    if isinstance(origin, type) and issubclass(origin, BaseTypedJob):
        arguments = get_args(annotation)
        if not arguments:
            return Untyped.UNKNOWN
        value_type = _evaluated(arguments[0], names)
        return Untyped.UNKNOWN if isinstance(value_type, str | TypeVar) else Typed(value_type)

    # The class may be imported only for type checkers, so its name decides, as in "ostraka.TypedJob[Email]".
    text = annotation if isinstance(annotation, str) else getattr(origin, "__name__", "")
    qualified_name, _, _ = text.partition("[")
    _, _, class_name = qualified_name.rpartition(".")
    return {"Job": Untyped.PLAIN, "TypedJob": Untyped.UNKNOWN}.get(class_name, Untyped.ABSENT)


def _evaluated(annotation: Any, names: dict[str, Any]) -> Any:
    """Return the object that an annotation stands for, or its text if that cannot be evaluated."""
    annotation = getattr(annotation, "__forward_arg__", annotation)
    with suppress(Exception):
        for _ in range(2):  # `from __future__ import annotations` quotes a quoted annotation again.
            if isinstance(annotation, str):
                annotation = eval(annotation, names)  # noqa: S307  # It is source code of the application.
    return annotation


def _layers(handler: Any) -> Iterator[Any]:
    """Yield a handler and the callables that it wraps, from the outside in."""
    for _ in range(LAYERS_MAX):
        if not callable(handler):
            return
        yield handler

        if isinstance(handler, partial):
            handler = handler.func
        elif inspect.ismethod(handler):
            handler = handler.__func__
        elif hasattr(handler, "__wrapped__"):
            handler = handler.__wrapped__
        elif inspect.isfunction(handler):
            handler = _enclosed_function(handler)
        elif inspect.isfunction(type(handler).__call__):
            handler = type(handler).__call__
        else:
            return


def _enclosed_function(wrapper: Any) -> Any:
    """Guess which function a decorator without `functools.wraps` has wrapped, or return None.

    The guess is the only function in the wrapper's closure, although that may also be a mere helper.
    """
    functions = []
    for cell in wrapper.__closure__ or ():
        with suppress(ValueError):  # The cell is empty.
            if inspect.isfunction(cell.cell_contents):
                functions.append(cell.cell_contents)
    return functions[0] if len(functions) == 1 else None
