"""The contents of the stored single-shard clusters.

`fill` writes rows of many kinds in stages, and then overwrites, deletes and compacts some of them. `seen` returns the
data that every later release must find again on every node.
"""

import asyncio
from collections.abc import Sequence
from hashlib import sha256
from time import time
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict

from ostraka import txn
from ostraka.aio import Client
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import RangeRequest
from tests.upgrade.api import Api

type Json = dict[str, Any]

ROWS = 400
STAGE_SECONDS = 1.1
"""The pause between stages. Timestamps map to revisions with a resolution of one second."""
EVERY_BYTE = bytes(range(256))
LONG_VALUE = EVERY_BYTE * 3600
"""A value of 900 KiB. A response with two of them is too large to store in a session, and one with four exceeds the
size limit for responses.
"""
ODD_ROWS = {
    b"\0": b"",
    b"\xff\xfe is not UTF-8": b"\xff",
    EVERY_BYTE: EVERY_BYTE,
    b"key of 4096 bytes".ljust(4096, b"."): b"value",
    "größe/Ελληνικά".encode(): "Ωμέγα".encode(),
    b"value of 1 MiB": EVERY_BYTE * 4096,
    b"value of 5000 bytes": EVERY_BYTE[:250] * 20,
    **{b"long/%d" % number: LONG_VALUE for number in range(4)},
}


class Stage(NamedTuple):
    """The shard's revision and the time at the end of a stage."""

    revision: int
    unix_ms: int


async def fill(client: Client) -> list[Stage]:
    """Write all stages. The first is compacted, and the others remain readable."""
    stages = []
    for number, write in enumerate((_many_rows, _odd_rows, _overwrite, _transactions)):
        await write(client)
        stages.append(await stage(client))
        if number == 1:
            await client.compact(stages[0].revision + 1)
        await asyncio.sleep(STAGE_SECONDS)
    return stages


async def stage(client: Client) -> Stage:
    """Return the stage that has just ended."""
    return Stage((await client.read("any")).revision, int(time() * 1000))


async def _many_rows(client: Client) -> None:
    """Write the rows concurrently, so that each log entry holds many of them."""
    await asyncio.gather(*(client.put(f"row/{number:03}", f"first {number}") for number in range(ROWS)))


async def _odd_rows(client: Client) -> None:
    for key, value in ODD_ROWS.items():
        await client.put(key, value)


async def _overwrite(client: Client) -> None:
    await _odd_rows(client)  # This makes the log continue in a second segment.
    for time_ in range(3):
        await asyncio.gather(*(client.put(f"row/{number:03}", f"again {time_}") for number in range(time_, ROWS, 3)))
    await client.delete(b"\0")
    await client.delete("row/100", end="row/150")
    await client.put("row/120", "made again")


async def _transactions(client: Client) -> None:
    first = [txn.Put("txn/a", "1"), txn.Put("txn/b", "1"), txn.Delete("row/399")]
    await client.txn([txn.absent("txn/a")], then=first)
    await client.txn([txn.absent("txn/a")], otherwise=[txn.Put("txn/a", "2")])


def seen(api: Api, stages: Sequence[Stage]) -> Json:
    """Read every stage from a node's local state, both by revision and by time."""
    return {
        "by revision": {str(stage.revision): _rows(api, stage.revision) for stage in stages},
        "by time": {str(stage.unix_ms): _count(api, stage.unix_ms, stages[-1].revision) for stage in stages},
    }


def _rows(api: Api, revision: int) -> object:
    """Return all rows at a revision, or the error if they cannot be read."""
    reply = api.local_range(RangeRequest(revision=revision, min_revision=revision, limit=1))
    return normalized(reply) if reply.HasField("error") else list(map(_row, api.local_rows(revision)))


def _row(kv: KeyValue) -> list[object]:
    digest = sha256(kv.value).hexdigest()
    return [kv.key.decode("latin-1"), kv.create_revision, kv.mod_revision, kv.version, len(kv.value), digest]


def _count(api: Api, unix_ms: int, last_revision: int) -> object:
    """Return the revision at a given time and its number of rows, or the error if it cannot be read."""
    reply = api.local_range(RangeRequest(at_unix_ms=unix_ms, min_revision=last_revision, count_only=True))
    return normalized(reply) if reply.HasField("error") else [reply.range.read_revision, reply.range.count]


def normalized(reply: Reply) -> Json:
    """Return a reply as JSON data that can be compared between releases.

    The node, the ballot, the text of an error and the error details that only later releases set are removed.
    """
    fields: Json = MessageToDict(reply)
    del fields["id"]
    for result in fields.values():
        result.pop("message", None)
        result.get("detail", {}).pop("neverDone", None)
        for name in ("node", "ballotRound"):
            result.get("header", {}).pop(name, None)
    return fields
