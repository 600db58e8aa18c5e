"""The default codec, which converts between objects and JSON with pydantic. Import it only when it is needed."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Set
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Generic, TypeVar
from uuid import UUID

from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError
from pydantic.version import version_short
from pydantic_core import PydanticSerializationError

if tuple(map(int, version_short().split("."))) < (2, 11):  # Every read would fail, and appear to be an invalid value.
    raise ImportError(f"pydantic {version_short()} is too old")

Value = TypeVar("Value")

BYTE_ORDER_MARK: Final = "\N{BYTE ORDER MARK}".encode()
PROBLEMS_SHOWN_MAX: Final = 3
SCALARS: Final = (str, int, float, Decimal, date, time, timedelta, UUID, Enum)
"""The types whose instances are unequal only if their contents differ, apart from NaN."""
DRIFT: Final = "it would change again with every read and write: make the type's validators and serializers idempotent"


class JsonCodec(Generic[Value]):
    """Converts the values of one type to JSON and back."""

    def __init__(self, kind: Any, name: str) -> None:
        """Build the validator. Raises TypeError if pydantic does not support the type."""
        try:
            self._adapter = TypeAdapter[Value](kind)
            self._adapter.rebuild(raise_errors=True)  # Report an undefined annotation now, not at the first read.
        except (PydanticUserError, NameError, AttributeError, SyntaxError) as error:
            problem = str(error).partition("\n")[0]
            raise TypeError(
                f"{name} cannot be stored as JSON: use a dataclass, a pydantic model or a JSON type, "
                f"or pass codec=(encode, decode). Pydantic reports: {problem}"
            ) from error

        self._writes_aliases = not _has_one_way_alias(self._adapter.core_schema)

    def encode(self, value: Value) -> bytes:
        """Return a value as JSON that `decode` can read. Raises TypeError or ValueError."""
        data = self._dump(value)

        try:
            copy = self.decode(data)
        except ValueError as error:
            if value is None:
                raise TypeError(
                    "got None; an update function must return the new value, and delete() removes a key"
                ) from None
            may_be_nan = b"null" in data and "valid number" in str(error)
            hint = " (JSON has no NaN or infinity, so pydantic writes them as null)" if may_be_nan else ""
            raise ValueError(f"it could not be read back: {error}{hint}") from None

        if not _are_equal(value, copy) and (loss := next(_losses(value, copy, ()), None) or self._drift(copy)):
            raise ValueError(loss)
        return data

    def decode(self, data: bytes) -> Value:
        """Parse and validate JSON. Raises ValueError, whose message omits the data because it may be a secret."""
        try:
            return self._adapter.validate_json(data.removeprefix(BYTE_ORDER_MARK), by_alias=True, by_name=True)
        except ValidationError as error:
            problems = [_located(each["loc"], each["msg"]) for each in error.errors()]
            if (more := len(problems) - PROBLEMS_SHOWN_MAX) > 0:
                problems[PROBLEMS_SHOWN_MAX:] = [f"and {more:,} more"]
            raise ValueError("; ".join(problems)) from None

    def _dump(self, value: Value) -> bytes:
        try:
            return self._adapter.dump_json(value, by_alias=self._writes_aliases, round_trip=True, warnings="error")
        except PydanticSerializationError as error:
            raise TypeError(" ".join(str(error).split())) from None

    def _drift(self, copy: Value) -> str | None:
        """Describe how a value that has been read back would change if it were written and read again."""
        try:
            second = self.decode(self._dump(copy))
        except (TypeError, ValueError) as error:
            return f"{error}; {DRIFT}"
        return next(_losses(copy, second, (), is_normalized=True), None)


def _has_one_way_alias(schema: object) -> bool:
    """Return whether a field in a pydantic schema is written under an alias from which it is not read."""
    if isinstance(schema, list | tuple):
        return any(map(_has_one_way_alias, schema))
    if not isinstance(schema, dict):
        return False

    alias = schema.get("serialization_alias")
    if isinstance(alias, str) and alias != schema.get("validation_alias"):
        return True
    return any(map(_has_one_way_alias, schema.values()))


def _are_equal(value: object, copy: object) -> bool:
    try:
        return bool(value == copy)
    except (TypeError, ValueError):  # The comparison of two arrays has no truth value.
        return False


def _losses(value: Any, copy: Any, path: tuple[object, ...], *, is_normalized: bool = False) -> Iterator[str]:
    """Describe what JSON has lost of `value`, which was read back as `copy`.

    Validators may normalize a value, so different content of the same type is no loss, except in secrets and bytes.
    If `value` has already been normalized, different content is a loss too.
    """
    if _are_equal(value, copy):
        return

    if is_normalized and _has_other_content(value, copy):
        yield _located(path, DRIFT)
    elif isinstance(value, list | tuple | deque) and isinstance(copy, list | tuple | deque):
        for number, (item, item_copy) in enumerate(zip(value, copy, strict=False)):
            yield from _losses(item, item_copy, (*path, number), is_normalized=is_normalized)
    elif isinstance(value, Mapping) and isinstance(copy, Mapping):
        if value.keys() != copy.keys() and set(map(type, value)) - set(map(type, copy)):
            yield _located(path, "its keys would be read back differently: declare them, as in dict[int, str]")
        for key in value.keys() & copy.keys():
            yield from _losses(value[key], copy[key], (*path, key), is_normalized=is_normalized)
    elif isinstance(value, float) and copy is None:
        yield _located(path, f"JSON cannot represent {value}: use None, or pydantic's ser_json_inf_nan='strings'")
    elif _class_of(value) is not _class_of(copy):
        change = f"this {type(value).__name__} would be read back as {type(copy).__name__}"
        yield _located(path, f"{change}: declare its exact type, with a tag field if it is in a union")
    elif hasattr(value, "get_secret_value"):
        yield _located(path, "pydantic would store the secret as asterisks: use str, or add a field_serializer")
    elif isinstance(value, bytes):
        yield _located(path, "the bytes would be read back differently: set both ser_json_bytes and val_json_bytes")
    else:
        for name in _stored_fields(value):
            field, field_copy = getattr(value, name, None), getattr(copy, name, None)
            yield from _losses(field, field_copy, (*path, name), is_normalized=is_normalized)


def _has_other_content(value: object, copy: object) -> bool:
    """Return whether two unequal values differ in themselves, and not only in their parts or their identities."""
    if isinstance(value, list | tuple | deque) and isinstance(copy, list | tuple | deque):
        return len(value) != len(copy)
    if isinstance(value, Mapping) and isinstance(copy, Mapping):
        return _has_other_content(value.keys(), copy.keys())
    if isinstance(value, Set) and isinstance(copy, Set):
        return len(value) != len(copy) or any(_is_comparable(each) and each not in copy for each in value)
    return _is_comparable(value)


def _is_comparable(value: object) -> bool:
    return isinstance(value, SCALARS) and _are_equal(value, value)


def _class_of(value: object) -> type:
    """Return the class of a value, without the parameters of a generic model."""
    origin = value.__pydantic_generic_metadata__["origin"] if isinstance(value, BaseModel) else None
    return origin or type(value)


def _stored_fields(value: object) -> list[str]:
    if isinstance(value, BaseModel):
        declared = [name for name, field in type(value).model_fields.items() if not field.exclude]
        return [*declared, *(value.model_extra or ())]
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value) if field.init]
    return []


def _located(path: tuple[object, ...], problem: str) -> str:
    return f"{'.'.join(map(str, path)):.100}: {problem}" if path else problem
