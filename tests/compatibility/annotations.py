"""Types in words, the same for `Optional[int]` and `int | None` and wherever a class is defined."""

import types
import typing
from collections.abc import Callable, Mapping
from typing import Any

from google.protobuf.message import Message

PRIVATE = "a private class"


def resolved(annotation: object, scope: Mapping[str, object]) -> object:
    """What an annotation that is still text stands for; the text itself where that is known to type checkers only."""
    annotated = types.SimpleNamespace(__annotations__={"it": annotation})
    try:
        return typing.get_type_hints(annotated, dict(scope))["it"]
    except NameError, AttributeError, TypeError:
        return annotation


def in_words(annotation: object, name_of: Callable[[object], str | None]) -> list[str]:
    """The types that an annotation allows, each in words; `name_of` names the project's own classes and aliases."""
    if typing.get_origin(annotation) in (typing.ClassVar, typing.Final):
        (annotation,) = typing.get_args(annotation)
    annotation = unaliased(annotation)
    if is_union(annotation):
        return sorted({word for each in typing.get_args(annotation) for word in in_words(each, name_of)})
    if typing.get_origin(annotation) is typing.Literal:
        return sorted(map(repr, typing.get_args(annotation)))
    return [_word(annotation, name_of)]


def unaliased(annotation: Any) -> object:
    """Return the type that a `type` statement stands for, or else the annotation itself."""
    if isinstance(annotation, typing.TypeAliasType):
        return unaliased(annotation.__value__)
    if isinstance(typing.get_origin(annotation), typing.TypeAliasType):
        return annotation.__value__[typing.get_args(annotation)]
    return annotation


def is_own(kind: type) -> bool:
    """Whether a class is this project's."""
    return kind.__module__.startswith("ostraka")


def is_union(annotation: object) -> bool:
    """Whether it is one of several types."""
    return typing.get_origin(annotation) in (typing.Union, types.UnionType)


def _word(annotation: Any, name_of: Callable[[object], str | None]) -> str:
    if annotation is None or annotation is types.NoneType:
        return "None"
    if annotation is Ellipsis:
        return "..."
    if isinstance(annotation, typing.TypeVar):
        return "Any"
    if isinstance(annotation, list):  # the arguments of a Callable
        return f"[{', '.join(_joined(each, name_of) for each in annotation)}]"
    if origin := typing.get_origin(annotation):
        arguments = ", ".join(_joined(each, name_of) for each in typing.get_args(annotation))
        return f"{_word(origin, name_of)}[{arguments}]"
    if not isinstance(annotation, type):
        return str(getattr(annotation, "__name__", annotation))
    if issubclass(annotation, Message):
        return str(annotation.DESCRIPTOR.full_name)
    return name_of(annotation) or (PRIVATE if is_own(annotation) else annotation.__qualname__)


def _joined(annotation: object, name_of: Callable[[object], str | None]) -> str:
    return name_of(annotation) or " | ".join(in_words(annotation, name_of))
