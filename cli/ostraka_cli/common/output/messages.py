"""Converts the protobuf messages of the API to JSON."""

import base64
from collections.abc import Sequence
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka_cli.common.formats.records import text_field


def as_json(message: Message) -> dict[str, object]:
    """Convert a message to JSON: every field except the header, by its proto name. An absent message becomes null.

    Digests and fixed64 IDs are hexadecimal, because JSON readers round integers above 2**53. Other bytes are encoded as
    in `formats.records`. If one element of a list is not UTF-8, the whole list is encoded in base64.
    """
    document: dict[str, object] = {}
    for field in message.DESCRIPTOR.fields:
        if field.name == "header":
            continue
        name = field.name
        value = getattr(message, field.name)
        if field.is_repeated:
            name, value = _repeated_field(name, field.type, value)
        elif field.type == FieldDescriptor.TYPE_MESSAGE and not message.HasField(name):
            value = None
        else:
            name, value = _single_field(name, field.type, value)
        document[name] = value
    return document


def _single_field(name: str, field_type: int, value: Any) -> tuple[str, object]:
    """Return the JSON name and value of a field that is not repeated."""
    if field_type == FieldDescriptor.TYPE_BYTES:
        return (name, value.hex()) if name.endswith("digest") else text_field(name, value)
    return name, _json_value(field_type, value)


def _repeated_field(name: str, field_type: int, items: Sequence[Any]) -> tuple[str, object]:
    """Return the JSON name and value of a repeated field."""
    if field_type == FieldDescriptor.TYPE_BYTES:
        return _text_list_field(name, items)
    return name, [_json_value(field_type, item) for item in items]


def _json_value(field_type: int, value: Any) -> object:
    """Convert one value of any type except bytes, whose encoding also determines the name of the field."""
    if isinstance(value, Message):
        return as_json(value)
    if field_type == FieldDescriptor.TYPE_FIXED64:
        return hexadecimal(value)
    return value


def _text_list_field(name: str, items: Sequence[bytes]) -> tuple[str, list[str]]:
    """Return the JSON name and value of a list of byte strings, as `text_field` does for one."""
    fields = [text_field(name, item) for item in items]
    if all(field == name for field, _ in fields):
        return name, [text for _, text in fields]
    return f"{name}_base64", [base64.b64encode(item).decode() for item in items]


def hexadecimal(identity: int) -> str:
    """Format the ID of a replica or cluster as 16 hexadecimal digits."""
    return f"{identity:016x}"
