"""Encodes responses as JSON in the way that etcd does, in pieces of bounded cost."""

import json
from binascii import b2a_base64
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka_server.api.etcd.large.parts import Parted

PIECE_BYTES: Final = 64 << 10
"""A piece ends once it has this size. Encoding one takes a few milliseconds, even if it has only tiny fields."""


def encode(message: Message | Parted[Any]) -> Iterator[bytes]:
    """Yield the JSON form of a message in pieces. Each has at most `PIECE_BYTES` plus one field, and none is empty."""
    fragments: list[bytes] = []
    size = 0
    for fragment in _fragments(message):
        if size >= PIECE_BYTES:
            yield b"".join(fragments)
            fragments = []
            size = 0
        fragments.append(fragment)
        size += len(fragment)
    yield b"".join(fragments)


def _fields(message: Parted[Any]) -> list[tuple[Any, Any]]:
    """Return the fields that are set, as `ListFields` does. The elements of the parted one are decoded lazily."""
    fields = message.head.ListFields()
    elements = message.elements()
    first = next(elements, None)
    if first is not None:
        field = message.head.DESCRIPTOR.fields_by_name[message.name]
        fields.append((field, chain((first,), elements) if field.is_repeated else first))
    return sorted(fields, key=lambda field_and_value: field_and_value[0].number)


def _fragments(message: Message | Parted[Any]) -> Iterator[bytes]:
    """Yield the JSON form of a message in small fragments, which `encode` joins into pieces."""
    fields = _fields(message) if isinstance(message, Parted) else message.ListFields()
    if not fields:
        yield b"{}"
        return

    separator = b"{"
    for field, value in fields:
        name = b'%b"%b":' % (separator, field.name.encode())
        separator = b","
        encode_scalar = _SCALARS.get(field.type)  # It is None for a nested message.
        if field.is_repeated:
            # `fields` has no empty lists, so the first element can open the array.
            for index, element in enumerate(value):
                yield b"," if index else name + b"["
                if encode_scalar is None:
                    yield from _fragments(element)
                else:
                    yield encode_scalar(field, element)
            yield b"]"
        elif encode_scalar is None:
            yield name
            yield from _fragments(value)
        else:
            yield name + encode_scalar(field, value)
    yield b"}"


def _enum(field: Any, value: int) -> bytes:
    known = field.enum_type.values_by_number.get(value)
    return b"%d" % value if known is None else b'"%b"' % known.name.encode()


_SCALARS: Final[Mapping[int, Callable[[FieldDescriptor, Any], bytes]]] = {
    FieldDescriptor.TYPE_BOOL: lambda _, value: b"true" if value else b"false",
    FieldDescriptor.TYPE_BYTES: lambda _, value: b'"%b"' % b2a_base64(value, newline=False),
    FieldDescriptor.TYPE_ENUM: _enum,
    FieldDescriptor.TYPE_INT64: lambda _, value: b'"%d"' % value,
    FieldDescriptor.TYPE_STRING: lambda _, value: json.dumps(value).encode(),
    FieldDescriptor.TYPE_UINT32: lambda _, value: b"%d" % value,
    FieldDescriptor.TYPE_UINT64: lambda _, value: b'"%d"' % value,
}
