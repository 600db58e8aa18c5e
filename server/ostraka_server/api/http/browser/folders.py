"""Lists the keys and folders directly under a prefix. A folder is the part of a key up to its next slash."""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import quote

from ostraka.v1.common_pb2 import KeyValue
from ostraka_server.api.http.browser.reader import Reader
from ostraka_server.api.http.browser.text import Document, name_of
from ostraka_server.calls.conditions import is_temporary
from ostraka_server.calls.errors import RequestFailed

PAGE_ENTRIES: Final = 50


class Listing(NamedTuple):
    """One page of a prefix. The names in it omit that prefix."""

    entries: dict[bytes, KeyValue | None]
    """The row of each key, or None for a folder."""
    next: bytes | None
    """The name at which the next page starts, or None at the end."""


async def folder_document(reader: Reader, prefix: bytes, first: bytes) -> Document:
    """Describe the page of a prefix that starts at the name `first`."""
    listing = await list_prefix(reader, prefix, first, PAGE_ENTRIES)
    return {
        "name": name_of(prefix),
        "entries": [name_of(name) | _facts(row) for name, row in listing.entries.items()],
        "next": None if listing.next is None else quote(listing.next),
        "is_restricted": not reader.may_read(prefix),
    }


async def list_prefix(reader: Reader, prefix: bytes, first: bytes, entries_max: int) -> Listing:
    """List what the viewer may read. This needs at most one read for each entry, shard and grant."""
    entries: dict[bytes, KeyValue | None] = {}
    cursor = prefix + first
    limit = entries_max + 1

    for start, end in reader.readable(prefix):
        cursor = max(cursor, start)
        while end is None or cursor < end:
            if reader.is_late:
                return Listing(entries, cursor.removeprefix(prefix))

            try:
                page = await reader.keys(cursor, end, limit)
            except RequestFailed as failed:
                if entries and is_temporary(failed.reply):  # The next page reports the error if it persists.
                    return Listing(entries, cursor.removeprefix(prefix))
                raise

            listed = len(entries)
            for row in page.kvs:
                if row.key < cursor:  # It is in the folder that was just listed.
                    continue
                name, slash, _ = row.key.removeprefix(prefix).partition(b"/")
                if len(entries) == entries_max:
                    return Listing(entries, name + slash)
                entries[name + slash] = None if slash else row
                cursor = prefix + name + (b"0" if slash else b"\0")  # "0" follows "/".

            if not page.more:
                break
            limit = min(2 * (len(entries) - listed), entries_max + 1)  # Large folders waste the rest of a read.

    return Listing(entries, None)


def _facts(row: KeyValue | None) -> Document:
    if row is None:
        return {"is_folder": True}
    return {"is_folder": False, "revision": row.mod_revision, "version": row.version}
