"""Decodes requests from JSON. `Splitter` bounds a document's size and structure before `decode` parses it.

protobuf's `json_format` is not used. It cannot bound its work or yield to the event loop, and accepts invalid base64.
"""

import json
import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final, NoReturn

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

JSON_DEPTH_MAX: Final = 40
"""The maximum nesting of objects and arrays. Each nested transaction takes three levels."""

JSON_TOKENS_MAX: Final = 50_000
"""The maximum number of strings, commas and brackets in a request, which bounds the time and memory for parsing it."""

_TOKEN: Final = re.compile(rb'[",\[\]{}]')
_STRING_CONTENT: Final = re.compile(rb'[^"\\]*(?:\\.[^"\\]*){0,256}', re.DOTALL)
"""Matches the text of a string up to its closing quote. One match covers at most 256 escape sequences."""
_WHITESPACE: Final = re.compile(rb"[ \t\r\n]*")
_INTEGER: Final = re.compile(r" *(-?[0-9]{1,20}) *")
_TO_STANDARD_BASE64: Final = bytes.maketrans(b"-_", b"+/")


class InvalidJson(Exception):
    """A request is not a JSON representation of its message. The text never quotes the request."""


class TooLarge(InvalidJson):
    """A request has more bytes than the limit allows."""


class Splitter:
    """Finds the JSON objects in a body that arrives in pieces, without parsing them. Its work is linear."""

    def __init__(self, bytes_max: int) -> None:
        """Create a splitter for objects of at most `bytes_max` bytes, including the whitespace before them."""
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._scanned = 0
        """The number of bytes in the buffer that have been examined."""
        self._depth = 0
        self._tokens = 0
        self._is_in_string = False

    @property
    def is_incomplete(self) -> bool:
        """Whether an object has begun and has not ended, after `next_document` has returned None."""
        return self._depth > 0 or self._scanned < len(self._buffer)

    def feed(self, data: bytes) -> None:
        """Append a piece of the body."""
        self._buffer += data

    def next_document(self) -> bytes | None:
        """Return the next complete object, or None if more input is needed. Raises InvalidJson."""
        is_complete = self._scan()
        size = self._scanned if is_complete else len(self._buffer)
        if size > self._bytes_max:
            raise TooLarge
        if not is_complete:
            return None

        document = bytes(self._buffer[: self._scanned])
        del self._buffer[: self._scanned]
        self._scanned = 0
        self._tokens = 0
        return document

    def _scan(self) -> bool:
        """Advance to the end of the current object, or else of the input. Return whether the object has ended."""
        buffer = self._buffer
        if not self._depth:
            self._skip(_WHITESPACE)
            if buffer.startswith(b"null", self._scanned):  # Some clients encode a request without fields in this way.
                self._scanned += len(b"null")
                return True
            if b"null".startswith(buffer[self._scanned : self._scanned + len(b"null")]):
                return False  # The input is empty, or may still become `null`.
            if not buffer.startswith(b"{", self._scanned):
                raise InvalidJson("the request must be a JSON object")

        while True:
            if self._is_in_string and not self._finish_string():
                return False

            found = _TOKEN.search(buffer, self._scanned)
            if found is None:
                self._scanned = len(buffer)
                return False

            token = found[0]
            self._scanned = found.end()
            self._tokens += 1
            self._is_in_string = token == b'"'
            if token in b"{[":
                self._depth += 1
            elif token in b"}]":
                self._depth -= 1

            if not self._depth:
                return True
            if self._depth > JSON_DEPTH_MAX:
                raise InvalidJson(f"the request is nested more deeply than JSON_DEPTH_MAX ({JSON_DEPTH_MAX})")
            if self._tokens >= JSON_TOKENS_MAX:
                raise InvalidJson(f"the request has more elements than JSON_TOKENS_MAX ({JSON_TOKENS_MAX})")

    def _finish_string(self) -> bool:
        """Advance past the closing quote of the current string, and return whether it has arrived."""
        while self._skip(_STRING_CONTENT):
            pass
        if not self._buffer.startswith(b'"', self._scanned):
            return False
        self._scanned += 1
        self._is_in_string = False
        return True

    def _skip(self, pattern: re.Pattern[bytes]) -> bool:
        """Advance past the text that `pattern` matches, and return whether there was any."""
        found = pattern.match(self._buffer, self._scanned)
        assert found is not None, "the pattern matches the empty string"
        self._scanned = found.end()
        return found.end() > found.start()


def decode(document: bytes, kind: type[Message]) -> Message:
    """Return the message that a document from a `Splitter` represents. Raises InvalidJson.

    Unknown fields and null values are ignored, as in etcd.
    """
    try:
        value = json.loads(document.decode(), parse_int=_Number, parse_float=_Number, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:
        raise InvalidJson(f"the request is not valid JSON at character {error.pos}") from None
    except UnicodeDecodeError:
        raise InvalidJson("the request is not valid UTF-8") from None
    message = kind()
    if value is not None:
        _fill(message, value)
    return message


class _Number:
    """The text of a JSON number. Converting a number of unlimited length could take quadratic time."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


def _reject_constant(name: str) -> NoReturn:
    raise InvalidJson(f"the request contains {name}, which is not valid JSON")


@cache
def _fields_by_name(descriptor: Descriptor) -> Mapping[str, FieldDescriptor]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _fill(message: Any, values: Mapping[str, object]) -> None:
    fields = _fields_by_name(message.DESCRIPTOR)
    for name, value in values.items():
        field = fields.get(name)
        if field is None or value is None:
            continue
        if name != field.json_name and field.json_name in values:
            continue  # If both spellings are present, etcd uses the one in camel case.
        oneof = field.containing_oneof
        other = None if oneof is None else message.WhichOneof(oneof.name)
        if other is not None:
            raise InvalidJson(f"the fields {other} and {field.name} exclude each other: send only one of them")

        if not field.is_repeated:
            _set(message, field, value)
        elif not isinstance(value, list):
            raise _invalid_field(field, "an array")
        elif field.message_type is None:
            getattr(message, field.name).extend([_SCALARS[field.type](field, element) for element in value])
        else:
            for element in value:
                _fill(getattr(message, field.name).add(), _object(field, element))


def _set(message: Any, field: FieldDescriptor, value: object) -> None:
    if field.message_type is None:
        setattr(message, field.name, _SCALARS[field.type](field, value))
    else:
        nested = getattr(message, field.name)
        nested.SetInParent()  # The field counts as present even if its object is empty.
        _fill(nested, _object(field, value))


def _object(field: FieldDescriptor, value: object) -> Mapping[str, object]:
    if not isinstance(value, dict):
        raise _invalid_field(field, "an array of objects" if field.is_repeated else "an object")
    return value


def _integer(field: FieldDescriptor, value: object, low: int, high: int) -> int:
    text = value.text if isinstance(value, _Number) else value
    found = _INTEGER.fullmatch(text) if isinstance(text, str) else None
    if found is None or not low <= int(found[1]) <= high:
        raise _invalid_field(field, f"an integer from {low} to {high}")
    return int(found[1])


def _enum(field: FieldDescriptor, value: object) -> int:
    if isinstance(value, _Number):
        return _integer(field, value, -(1 << 31), (1 << 31) - 1)
    assert field.enum_type is not None
    for member in field.enum_type.values:
        if member.name == value:
            return int(member.number)
    names = ", ".join(member.name for member in field.enum_type.values)
    raise _invalid_field(field, f"one of {names}")


def _boolean(field: FieldDescriptor, value: object) -> bool:
    if not isinstance(value, bool):
        raise _invalid_field(field, "true or false")
    return value


def _string(field: FieldDescriptor, value: object) -> bytes:
    try:
        if isinstance(value, str):
            return value.encode()
    except UnicodeEncodeError:
        pass  # JSON can express a lone surrogate.
    raise _invalid_field(field, "a string of Unicode characters")


def _bytes(field: FieldDescriptor, value: object) -> bytes:
    if isinstance(value, list):
        return bytes(_integer(field, byte, 0, 255) for byte in value)
    try:
        if isinstance(value, str):
            return b64decode(value.encode("ascii").translate(_TO_STANDARD_BASE64, b"\r\n"), validate=True)
    except ValueError:
        pass
    raise _invalid_field(field, "encoded in base64, with padding")


def _invalid_field(field: FieldDescriptor, expected: str) -> InvalidJson:
    return InvalidJson(f"the field {field.name} must be {expected}")


_SCALARS: Final[Mapping[int, Callable[[FieldDescriptor, object], object]]] = {
    FieldDescriptor.TYPE_BOOL: _boolean,
    FieldDescriptor.TYPE_BYTES: _bytes,
    FieldDescriptor.TYPE_ENUM: _enum,
    FieldDescriptor.TYPE_INT64: partial(_integer, low=-(1 << 63), high=(1 << 63) - 1),
    FieldDescriptor.TYPE_STRING: _string,
    FieldDescriptor.TYPE_UINT32: partial(_integer, low=0, high=(1 << 32) - 1),
    FieldDescriptor.TYPE_UINT64: partial(_integer, low=0, high=(1 << 64) - 1),
}
