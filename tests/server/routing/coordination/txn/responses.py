"""Makes the responses of clusters with different shard boundaries comparable."""

from typing import Any

from google.protobuf.message import Message

LAYOUT_DEPENDENT = {"header", "read_revision", "create_revision", "mod_revision", "position"}
"""The response fields that depend on how the keys are divided among shards."""


def comparable(message: Message) -> Any:
    """Return the fields of a response that do not depend on the layout."""
    fields = {}
    for field, value in message.ListFields():
        if field.name not in LAYOUT_DEPENDENT:
            has_messages = field.message_type is not None
            multiple = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
            fields[field.name] = (
                [comparable(each) if has_messages else each for each in value]
                if multiple
                else comparable(value)
                if has_messages
                else value
            )
    return fields
