"""Formats the events of a watch as lines of text or JSON."""

import sys

from ostraka_cli.common.formats.records import encode_json, text_fields
from ostraka_cli.common.output.console import escape_json, printable
from ostraka_cli.common.output.key_values import document
lazy from ostraka._protocol.position import Position
lazy from ostraka._protocol.values import Event


def text_line(event: Event) -> bytes:
    """Return the kind, the key, the value and any previous value, separated by tabs. The fields contain no tabs."""
    fields = [event.kind, printable(event.key)]
    if event.kind == "put" or event.prev is not None:
        fields.append(printable(event.value))
    if event.prev is not None:
        fields.append(f"before: {printable(event.prev.value)}")
    return "\t".join(fields).encode(sys.stdout.encoding, "backslashreplace") + b"\n"


def json_line(event: Event, position: Position | None, *, prev: bool) -> bytes:
    """Return an event as one line of JSON, with the position from which to resume after it."""
    fields: dict[str, object] = {"kind": event.kind, **text_fields(key=event.key)}
    if event.kind == "put":
        fields.update(text_fields(value=event.value), create_revision=event.create_revision, version=event.version)
        fields["lease"] = str(event.lease) if event.lease else None
    if prev:
        fields["prev"] = None if event.prev is None else document(event.prev)
    fields.update(revision=event.revision, initial=event.initial, more=event.more)
    fields["position"] = None if position is None else str(position)
    return escape_json(encode_json(fields)) + b"\n"
