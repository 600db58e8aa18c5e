"""Decodes a single line of a dump."""

import json

from ostraka_cli.common.formats.records import BadRecord, record_of


def decode_record(line: bytes) -> tuple[bytes, bytes]:
    """Return the key and value in a line of JSON, which need not be canonical. Raises BadRecord if it is invalid."""
    try:
        document = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise BadRecord(f"invalid JSON: {error}") from error
    return record_of(document)
