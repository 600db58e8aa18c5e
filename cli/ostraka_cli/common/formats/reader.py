"""The input formats of `load`: Ostraka's JSON, CSV, and the exports of etcd and Consul."""

import json
import re
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import BinaryIO, Literal

from ostraka.backup.model import TTL_MS_MAX
from ostraka_cli.common.formats.csv_reader import csv_documents
from ostraka_cli.common.formats.input import Input
from ostraka_cli.common.formats.json_reader import JsonReader
from ostraka_cli.common.formats.records import TTL_FIELD, UNKNOWN_TTL, BadFile, BadRecord, bytes_of, record_of

Format = Literal["json", "csv", "etcd", "consul"]

# Matches the start of an etcd range response, whatever the order of its fields.
_ETCD_RESPONSE = re.compile(r'\{\s*"(header|kvs|count|more)"\s*:')
_ETCD_LOOKAHEAD_CHARACTERS = 200
_ETCD_FIELDS = {"key", "value", "create_revision", "mod_revision", "version", "lease"}
_CONSUL_EXPORT_FIELDS = {"key", "value", "flags", "namespace", "partition"}
_CONSUL_HTTP_FIELDS = {"lockindex", "createindex", "modifyindex", "session"}
_CONSUL_FIELDS = _CONSUL_EXPORT_FIELDS | _CONSUL_HTTP_FIELDS


@dataclass(frozen=True, slots=True)
class Record:
    """A key and its value, with their location in the input."""

    line: int | None
    """The line number, or None if the record comes from a backup."""
    key: bytes
    value: bytes
    end: int
    """The number of bytes of the file that had been read when this record was parsed."""
    is_native: bool = False
    """Whether the record is in the format of `ostraka dump`."""
    ttl_ms: int | None = None
    """The time that the key had left, or None if the input records no expiry."""
    lease: int = 0
    """The id of the lease that the key had, or 0. Only a backup records leases."""
    has_unknown_expiry: bool = False
    """Whether the key had a TTL or a lease, although the input does not record when it ends."""

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value)


def read_records(file: BinaryIO, format: Format | None, warn: Callable[[str], None]) -> Iterator[Record]:
    """Yield the records of `file`, reading it incrementally. If `format` is None, the format is detected.

    `warn` is called with a warning if data is ignored. Raises BadFile on reaching the first malformed record, or
    the first block of the file that has invalid text.
    """
    source = Input(file)
    if format is None and source.first not in ("", "{", "["):
        format = "csv"
    if format == "csv":
        documents: Iterator[tuple[int, object]] = csv_documents(source.text, warn)
        convert: Callable[[object], tuple[bytes, bytes]] = record_of
    else:
        documents = _json_documents(JsonReader(source.text.read), format)
        convert = {None: _from_any, "json": record_of, "etcd": _from_etcd, "consul": _from_consul}[format]

    line = 1  # An error can occur before the loop has set it.
    try:
        for line, document in documents:
            is_native = format in (None, "json") and isinstance(document, dict) and not _is_consul(document)
            key, value = convert(document)
            if not key:
                raise BadRecord("the key is empty: give the record a key, or remove it")
            if _has_unknown_expiry(document):
                yield Record(line, key, value, source.bytes_read, is_native, has_unknown_expiry=True)
            else:
                yield Record(line, key, value, source.bytes_read, is_native, _ttl_ms_of(document))
    except BadRecord as error:
        raise BadFile(line, str(error)) from error


def _has_unknown_expiry(document: object) -> bool:
    """Return whether a record is marked by `dump` or `range`, or comes from etcd and has a lease."""
    fields = document.document if isinstance(document, _EtcdRecord) else document
    return isinstance(fields, dict) and (fields.get(TTL_FIELD) == UNKNOWN_TTL or fields.get("lease", 0) not in (0, "0"))


def _ttl_ms_of(document: object) -> int | None:
    """Return the time that a record's key has left, or None if it is permanent. Raises BadRecord if it is invalid."""
    ttl_ms = document.get(TTL_FIELD) if isinstance(document, dict) else None
    if ttl_ms is None:
        return None
    if type(ttl_ms) is int and 0 <= ttl_ms <= TTL_MS_MAX:  # `isinstance` would accept true and false.
        return ttl_ms
    raise BadRecord(f"{TTL_FIELD!r} must be an integer from 0 to {TTL_MS_MAX} (366 days); got {json.dumps(ttl_ms):.40}")


def _json_documents(reader: JsonReader, format: Format | None) -> Iterator[tuple[int, object]]:
    """Yield each top-level JSON value, or each element of a top-level array, with its line number."""
    is_truncated = False  # An export can consist of several pages, of which only the last must be complete.
    while reader.peek():
        lines = reader.elements() if reader.peek() == "[" else (reader.line,)
        for line in lines:
            is_truncated = yield from _document(reader, line, format)
    if is_truncated:
        raise BadFile(reader.line, 'the etcd export is incomplete ("more": true): export again without --limit')


def _document(reader: JsonReader, line: int, format: Format | None) -> Generator[tuple[int, object], None, bool]:
    """Yield the next JSON value with its line number or, if it is an etcd range response, each record in it.

    Return whether the value was an etcd response with `"more": true`, which means that the export is incomplete.
    """
    if format not in (None, "etcd") or not reader.starts_with(_ETCD_RESPONSE, _ETCD_LOOKAHEAD_CHARACTERS):
        yield line, reader.value()
        return False

    has_more = False
    for name in reader.members():
        if name == "kvs" and reader.peek() == "[":
            for record_line in reader.elements():
                yield record_line, _EtcdRecord(reader.value())
        elif name == "more":
            has_more = reader.value() is True
        elif name in ("header", "count", "kvs"):
            reader.value()  # The value is skipped.
        else:
            raise BadFile(
                reader.line, f"unknown field {name!r}: expected the output of `etcdctl get --prefix '' -w json`"
            )
    return has_more


@dataclass(frozen=True, slots=True)
class _EtcdRecord:
    """Marks a document that was found inside an etcd range response."""

    document: object


def _from_any(document: object) -> tuple[bytes, bytes]:
    """Detect the format of a record, and return its key and value. Raises BadRecord if the format is ambiguous."""
    if isinstance(document, _EtcdRecord):
        return _from_etcd(document)
    if isinstance(document, dict):
        names = list(document)
        if _is_consul(document):
            return _from_consul(document)
        # A record extracted from an etcd response has the same field names as ours, but its data is in base64. Its
        # value comes after the revisions, or is omitted if it is empty.
        before_value = names[: names.index("value")] if "value" in names else names
        if "create_revision" in before_value and not any(name.endswith("_base64") for name in names):
            raise BadRecord(
                "cannot determine whether this is an etcd record (base64) or an Ostraka record: use --format etcd or "
                "--format json"
            )
    return record_of(document)


def _is_consul(document: dict[str, object]) -> bool:
    return "flags" in map(str.lower, document)


def _from_etcd(document: object) -> tuple[bytes, bytes]:
    fields = _fields(document.document if isinstance(document, _EtcdRecord) else document, _ETCD_FIELDS, "etcd")
    if "key" not in fields:
        raise BadRecord("the record has no 'key' field: expected the output of `etcdctl get --prefix '' -w json`")
    return _decoded(fields, "key"), _decoded(fields, "value")


def _from_consul(document: object) -> tuple[bytes, bytes]:
    fields = _fields(document, _CONSUL_FIELDS, "Consul")
    if "key" not in fields:
        raise BadRecord("the record has no 'key' field: expected the output of `consul kv export`")
    return bytes_of(fields, "key", is_base64=False), _decoded(fields, "value")


def _fields(document: object, known: set[str], system: str) -> dict[str, object]:
    """Return the fields of an etcd or Consul record.

    Raises BadRecord if a field is not among the `known` ones. The names are converted to lowercase, because Consul's
    HTTP API capitalizes them.
    """
    if not isinstance(document, dict):
        raise BadRecord(f"the record is not a JSON object: check that the file is an unmodified {system} export")
    fields = {name.lower(): value for name, value in document.items()}
    unknown = [name for name in document if name.lower() not in known]
    if unknown:
        raise BadRecord(f"unknown field {unknown[0]!r}: {system} records have the fields {', '.join(sorted(known))}")
    return fields


def _decoded(fields: dict[str, object], name: str) -> bytes:
    """Decode a base64 field. Both etcd and Consul represent an empty value as a missing field or as null."""
    return b"" if fields.get(name) is None else bytes_of(fields, name, is_base64=True)
