"""Describes why a value cannot be written or read, without quoting the value, which may be a secret."""

import math
import re
from collections.abc import Iterator, Mapping, Set
from typing import Final

from pydantic import ValidationError
from pydantic_core import ErrorDetails, PydanticSerializationError, to_json

from ostraka._aio.typed.json.differences import Difference, Path, have_same_class

PROBLEMS_SHOWN_MAX: Final = 3
_PATH_CHARACTERS_MAX: Final = 100
DRIFT: Final = "it would change again with every read and write: make the type's validators and serializers idempotent"
ALTERED: Final = (
    "it would be read back with other content: remove the serializer that masks, rounds or shortens it, "
    "or make the same change in a validator. If the field has an alias, assign to its name and not to the alias"
)

_MISMATCH: Final = re.compile(r"(Expected `[^`\n]*`) [^\[\n]*\[(?:field_name='?(\w+))?.*input_type=([\w.]+)\]")
"""Matches pydantic's warning about a wrong type. Its groups are the expectation, the field and the actual type."""
_FAILURE: Final = re.compile(
    r"Error calling function `[^`]*`: \w+|Unable to serialize unknown type: <[^>]*>|Circular reference detected"
    r"|invalid utf-8|surrogates not allowed|Unexpected extra items|Unexpected field `\w+`|Expected \d+ \w+"
)
"""The parts of pydantic's messages that are known not to contain the value."""
_QUOTING_ERRORS: Final = {"value_error", "assertion_error", "union_tag_invalid"}
"""The types of the validation errors whose messages can contain the input."""


def of_validation(error: ValidationError) -> str:
    """Describe why a value is invalid."""
    errors = error.errors()
    shown = [located(details["loc"], _redacted(details)) for details in errors[:PROBLEMS_SHOWN_MAX]]
    return _listed(shown, len(errors))


def respellings(data: bytes) -> Iterator[tuple[bytes, str]]:
    """Yield the JSON that somebody who typed this text may have meant, each with the rule for spelling it."""
    text = data.decode(errors="replace").strip()
    word = text.lower()
    if word in ("true", "yes", "on", "false", "no", "off"):
        boolean = b"true" if word in ("true", "yes", "on") else b"false"
        yield boolean, "JSON spells a boolean as true or false, in lowercase"
    if word in ("none", "null"):
        yield b"null", "JSON spells None as null, in lowercase"
    if not text.startswith(("{", "[", '"')):
        rule = """JSON puts a string in double quotes, which a shell needs quoted too: '"text"'"""
        yield to_json(text.strip("'")), rule


def of_serialization(error: PydanticSerializationError) -> str:
    """Describe why pydantic cannot write a value."""
    problems = [
        located((field,) if field else (), f"{expected}, but got {kind}")
        for expected, field, kind in _MISMATCH.findall(str(error))
    ]
    if not problems:
        problems = _FAILURE.findall(str(error))
    if not problems:
        return "it does not match the type"
    return _listed(problems[:PROBLEMS_SHOWN_MAX], len(problems))


def concerns_only_frozendicts(error: PydanticSerializationError) -> bool:
    """Return whether pydantic has rejected a value only because it has a frozendict in the place of a dict."""
    mismatches = _MISMATCH.findall(str(error))
    return bool(mismatches) and all(kind == "frozendict" for _, _, kind in mismatches)


def of_misspelling(member: str, field: str) -> str:
    """Describe an unknown member that resembles a missing field, with the remedies."""
    return (
        f"the member {member!r:.100} is unknown, and {field!r:.100} is missing: put the key again with the correct "
        f"spelling. If the member is unrelated, pass allow_similar=[{member!r:.100}] to typed(), or allow_similar=True "
        "to turn off this check"
    )


def of_loss(difference: Difference) -> str | None:
    """Describe the difference between a part and its decoded copy, unless a validator may have caused it."""
    _, value, copy = difference
    if isinstance(value, Mapping) and isinstance(copy, Mapping):
        lost_key_types = set(map(type, value)) - set(map(type, copy))
        if copy and lost_key_types:
            return "its keys would be read back differently: declare them, as in dict[int, str]"
        return None

    if isinstance(value, float) and not math.isfinite(value) and copy is None:
        return f"JSON cannot represent {value}: use None, or pydantic's ser_json_inf_nan='strings'"
    if not have_same_class(value, copy):
        change = f"this {type(value).__name__} would be read back as {type(copy).__name__}"
        return f"{change}: declare its exact type, with a tag field if it is in a union"

    lost_parts = value - copy if isinstance(value, Set) else [value]
    if any(hasattr(part, "get_secret_value") for part in lost_parts):
        return "pydantic would store the secret as asterisks: use str, or add a field_serializer"
    if isinstance(value, bytes):
        return "the bytes would be read back differently: set both ser_json_bytes and val_json_bytes"
    return None


def located(path: Path, problem: str) -> str:
    """Prefix a problem with the part of the value that has it."""
    if not path:
        return problem
    place = ".".join(map(str, path))
    return f"{place[:_PATH_CHARACTERS_MAX]}: {problem}"


def _listed(shown: list[str], total: int) -> str:
    more = total - len(shown)
    return "; ".join([*shown, f"and {more:,} more"] if more else shown)


def _redacted(error: ErrorDetails) -> str:
    """Return the message of a validation error, with "..." in place of each string of the input."""
    message = error["msg"]
    if error["type"] in _QUOTING_ERRORS:
        quoted = {text for text in _strings_in(error["input"]) if text.strip() and text in message}
        # The longest string comes first, because replacing a part of it would leave the rest visible.
        for text in sorted(quoted, key=len, reverse=True):
            message = re.sub(rf"(?<!\w){re.escape(text)}(?!\w)", "...", message)
    return message


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
        yield repr(value)[1:-1]  # A message may quote the string with escapes.
    elif isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            yield from _strings_in(part)
