"""A canonical, binary-safe JSON encoding of keys and values.

A record is one line of compact JSON in UTF-8, with the fields in this order: `{"key":"k","value":"v"}`. Data that is
not valid UTF-8 is encoded in base64 under `key_base64` or `value_base64` instead. Every record therefore has exactly
one canonical line, and `load` followed by `dump` reproduces a sorted file of such lines byte for byte.

The record of a key that expires also has the field `ttl_ms`, which is the time that it has left, or "unknown".
"""

import base64
import json
import re
from functools import partial
from typing import BinaryIO

FIELDS = ("key", "key_base64", "value", "value_base64")
METADATA_FIELDS = ("create_revision", "mod_revision", "version")
"""Metadata fields that `range --json` prints and that are ignored when a record is loaded."""
TTL_FIELD = "ttl_ms"
UNKNOWN_TTL = "unknown"
_KNOWN_FIELDS = frozenset((*FIELDS, *METADATA_FIELDS, TTL_FIELD))

_STRING = rb'"(?:[^"\\]++|\\.)*+"'
_CANONICAL = rb'\{"key(_base64)?":%b,"value(_base64)?":%b(,"ttl_ms":(\d+|"unknown"))?\}\r?\n?' % (_STRING, _STRING)
_RECORD_START = b'{"key'
_LINE_BYTES_MAX = 64 << 20  # A message to a node is limited to 8 MiB, and JSON may use six characters per byte.


class BadRecord(ValueError):
    """Raised if an entry of an input file is not a valid key-value record. The message gives the reason."""


class BadFile(ValueError):
    """An input file is malformed. The message gives the line number and the reason."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")


def text_field(name: str, data: bytes) -> tuple[str, str]:
    """Return a JSON field name and value: `name` and text if `data` is UTF-8, or else `name_base64` and base64."""
    try:
        return name, data.decode()
    except UnicodeDecodeError:
        return f"{name}_base64", base64.b64encode(data).decode()


def text_fields(**fields: bytes) -> dict[str, str]:
    """Return the JSON fields of several byte strings, each named and encoded as by `text_field`."""
    return dict(text_field(name, data) for name, data in fields.items())


def encode_json(document: object) -> bytes:
    """Encode `document` as compact JSON in UTF-8, without a trailing newline."""
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


def encode_record(key: bytes, value: bytes, ttl_ms: int | str | None = None) -> bytes:
    """Return a key and its value as one line of JSON in the format of `ostraka dump`, including the newline."""
    fields: dict[str, object] = dict([text_field("key", key), text_field("value", value)])
    if ttl_ms is not None:
        fields[TTL_FIELD] = ttl_ms
    return encode_json(fields) + b"\n"


def is_dump(file: BinaryIO) -> bool:
    """Read a file, and return whether all its lines are canonical records. A last, further one may be cut off."""
    canonical = re.compile(_CANONICAL)
    for index, line in enumerate(iter(partial(file.readline, _LINE_BYTES_MAX), b"")):
        if not canonical.fullmatch(line):
            is_last = not line.endswith(b"\n") and not file.read(1)
            return index > 0 and is_last and _RECORD_START.startswith(line[: len(_RECORD_START)])
    return True


def record_of(document: object) -> tuple[bytes, bytes]:
    """Return the key and value of a record written by `dump` or `range --json`. Raises BadRecord if it is invalid."""
    if not isinstance(document, dict):
        raise BadRecord('the record is not a JSON object: write it as {"key":"k","value":"v"}')
    unknown = [name for name in document if name not in _KNOWN_FIELDS]
    if unknown:
        raise BadRecord(f"unknown field {unknown[0]!r}: a record has only a key, a value and optionally {TTL_FIELD}")
    return _one_of(document, "key"), _one_of(document, "value")


def _one_of(document: dict[str, object], name: str) -> bytes:
    present = [field for field in (name, f"{name}_base64") if field in document]
    if len(present) != 1:
        raise BadRecord(f"exactly one of {name!r} and '{name}_base64' is required in each record")
    return bytes_of(document, present[0], is_base64=present[0] != name)


def bytes_of(document: dict[str, object], name: str, *, is_base64: bool) -> bytes:
    """Return the bytes of a field, decoding base64 if `is_base64` is set. Raises BadRecord if the field is invalid."""
    text = document[name]
    if not isinstance(text, str):
        raise BadRecord(f"{name!r} must be a string, not {json.dumps(text)[:40]}: put it in quotes")
    try:
        return base64.b64decode(text, validate=True) if is_base64 else text.encode()
    except UnicodeEncodeError as error:
        escape = f"\\u{ord(text[error.start]):04x}"
        raise BadRecord(
            f"{name!r}: {escape} is an unpaired surrogate; use key_base64 or value_base64 for binary data"
        ) from error
    except ValueError as error:
        raise BadRecord(f"{name!r}: {text[:40]!r} is not base64: {error}") from error
