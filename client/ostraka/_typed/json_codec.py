"""The default codec, which converts between objects and JSON with pydantic. Import it only when it is needed."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final, Generic, TypeVar

from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError
from pydantic.version import version_short
from pydantic_core import PydanticSerializationError

if tuple(map(int, version_short().split("."))) < (2, 11):  # Every read would fail, and appear to be an invalid value.
    raise ImportError(f"pydantic {version_short()} is too old")

Value = TypeVar("Value")

BYTE_ORDER_MARK: Final = "\N{BYTE ORDER MARK}".encode()
PROBLEMS_SHOWN_MAX: Final = 3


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
        try:
            data = self._adapter.dump_json(value, by_alias=self._writes_aliases, round_trip=True, warnings="error")
        except PydanticSerializationError as error:
            raise TypeError(" ".join(str(error).split())) from None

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

        if not _are_equal(value, copy) and (loss := next(_losses(value, copy, ()), None)):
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


def _losses(value: Any, copy: Any, path: tuple[object, ...]) -> Iterator[str]:
    """Describe what JSON has lost of `value`, which was read back as `copy`.

    Validators may normalize a value, so different content of the same type is no loss, except in secrets and bytes.
    """
    if _are_equal(value, copy):
        return

    if isinstance(value, list | tuple | deque) and isinstance(copy, list | tuple | deque):
        for number, (item, item_copy) in enumerate(zip(value, copy, strict=False)):
            yield from _losses(item, item_copy, (*path, number))
    elif isinstance(value, Mapping) and isinstance(copy, Mapping):
        if value.keys() != copy.keys() and set(map(type, value)) - set(map(type, copy)):
            yield _located(path, "its keys would be read back differently: declare them, as in dict[int, str]")
        for key in value.keys() & copy.keys():
            yield from _losses(value[key], copy[key], (*path, key))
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
            yield from _losses(getattr(value, name, None), getattr(copy, name, None), (*path, name))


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
