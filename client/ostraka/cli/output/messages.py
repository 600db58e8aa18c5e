"""Converts the protobuf messages of the API to JSON."""

from __future__ import annotations

import base64
from collections.abc import Sequence

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka.cli.formats.records import text_field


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
        if isinstance(value, Message):
            value = as_json(value) if message.HasField(name) else None
        elif isinstance(value, bytes) and not name.endswith("digest"):
            name, value = text_field(name, value)
        elif isinstance(value, bytes):
            value = value.hex()
        elif field.type == FieldDescriptor.TYPE_FIXED64:
            value = hexadecimal(value) if isinstance(value, int) else [hexadecimal(item) for item in value]
        elif field.type == FieldDescriptor.TYPE_BYTES:  # A single byte string was handled above, so this is a list.
            name, value = _text_list_field(name, value)
        elif not isinstance(value, (str, int, float)):  # This is any other repeated field.
            value = [as_json(item) if isinstance(item, Message) else item for item in value]
        document[name] = value
    return document


def _text_list_field(name: str, items: Sequence[bytes]) -> tuple[str, list[str]]:
    """Return the JSON name and value of a list of byte strings, as `text_field` does for one."""
    fields = [text_field(name, item) for item in items]
    if all(field == name for field, _ in fields):
        return name, [text for _, text in fields]
    return f"{name}_base64", [base64.b64encode(item).decode() for item in items]


def hexadecimal(identity: int) -> str:
    """Format the ID of a replica or cluster as 16 hexadecimal digits."""
    return f"{identity:016x}"
