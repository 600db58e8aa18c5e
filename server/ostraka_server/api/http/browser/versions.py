"""Describes one key: its current state, its retained versions, and its value at a revision."""

from __future__ import annotations

from base64 import b64encode
from typing import Final

from ostraka._shared.recipe_keys import ROOT
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse, TtlRequest
from ostraka.v1.watch_pb2 import ChangesRequest
from ostraka_server.api.http.browser.reader import Reader
from ostraka_server.api.http.browser.text import Document, command_line, name_of
from ostraka_server.calls.errors import RequestFailed

PAGE_VERSIONS: Final = 20
SEARCH_REVISIONS: Final = 1024
"""The length of the first interval that is searched for a delete."""
SEARCH_GROWTH: Final = 4


async def key_document(reader: Reader, endpoint: str, key: bytes, since: int) -> Document:
    """Describe the current state of a key, and whether it may have changed after the revision `since`."""
    found = await _read(reader, key, 0)
    now = found.read_revision
    has_changed = not 0 < since <= now
    document: Document = {"name": name_of(key), "shard": found.header.shard, "read_revision": now}
    if not found.kvs:
        has_changed = has_changed or await _may_have_been_deleted(reader, key, since, now)
        return document | {"exists": False, "has_changed": has_changed, "commands": {}}

    row = found.kvs[0]
    ttl = (await reader.read(Command(ttl=TtlRequest(key=key)))).ttl if row.lease else None
    commands = {
        "Replace the value": command_line(endpoint, f"put {'--keep-ttl ' if row.lease else ''}--file FILE", key),
        "Delete the key": command_line(endpoint, "del", key),
    }
    return document | {
        "exists": True,
        "has_changed": has_changed or row.mod_revision > since,
        "revision": row.mod_revision,
        "ttl_ms": ttl.remaining_ms if ttl is not None and ttl.lease else None,
        "commands": {} if key.startswith(ROOT) else commands,  # Editing the keys of a recipe would damage it.
    }


async def history_document(reader: Reader, key: bytes, until: int) -> Document:
    """List the writes of a key up to a revision, newest first. A delete has the version 0."""
    versions: list[Document] = []
    revision = until
    span = SEARCH_REVISIONS
    try:
        while revision > 1 and not reader.is_late:  # Revision 1 precedes every write.
            if rows := (await _read(reader, key, revision)).kvs:
                written = rows[0].mod_revision
            else:
                written = await _last_delete(reader, key, max(1, revision - span), revision)

            if not written:
                revision = max(1, revision - span)
                span *= SEARCH_GROWTH
            elif len(versions) == PAGE_VERSIONS:
                break
            else:
                versions.append({"revision": written, "version": rows[0].version if rows else 0})
                revision = written - 1
                span = SEARCH_REVISIONS
    except RequestFailed as failed:
        return {"versions": versions, "next": None, "oldest": _oldest_revision(failed)}

    return {"versions": versions, "next": revision if revision > 1 else None, "oldest": None}


async def value_document(reader: Reader, key: bytes, revision: int) -> Document:
    """Return the value at a revision in base64. It is None if the key did not exist, or the version is not retained."""
    try:
        rows = (await _read(reader, key, revision, keys_only=False)).kvs
    except RequestFailed as failed:
        # A version outlives the compaction of the revision that wrote it.
        rows = (await _read(reader, key, _oldest_revision(failed), keys_only=False)).kvs
        if not rows or rows[0].mod_revision > revision:
            return {"value": None, "is_retained": False}

    if not rows:
        return {"value": None, "is_retained": True}
    return {"value": b64encode(rows[0].value).decode(), "revision": rows[0].mod_revision, "is_retained": True}


async def _read(reader: Reader, key: bytes, revision: int, *, keys_only: bool = True) -> RangeResponse:
    return (await reader.read(Command(range=RangeRequest(key=key, revision=revision, keys_only=keys_only)))).range


async def _may_have_been_deleted(reader: Reader, key: bytes, after: int, until: int) -> bool:
    """Return whether a revision in `(after, until]` has deleted the key, or has been compacted."""
    try:
        await _read(reader, key, after)
    except RequestFailed as failed:
        return after < _oldest_revision(failed)
    return await _last_delete(reader, key, after, until) > 0


async def _last_delete(reader: Reader, key: bytes, after: int, until: int) -> int:
    """Return the last retained revision in `(after, until]` that deleted the key, or 0."""
    last = 0
    while after < until:
        request = ChangesRequest(key=key, after=after, until=until, no_puts=True)
        try:
            changes = (await reader.read(Command(changes=request))).changes
        except RequestFailed as failed:
            after = max(after + 1, _oldest_revision(failed))
        else:
            last = changes.events[-1].kv.mod_revision if changes.events else last
            after = changes.through
    return last


def _oldest_revision(failed: RequestFailed) -> int:
    """Return the oldest readable revision if a read has failed because of compaction. Raise any other error again."""
    detail = failed.reply.error.detail
    if detail.reason != Reason.COMPACTED:
        raise failed
    return detail.compact_revision
