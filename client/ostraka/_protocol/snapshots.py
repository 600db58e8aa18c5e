"""Asks a node for the position of a snapshot, which the client then reads with several requests."""

from collections.abc import Awaitable, Callable, Iterable

from ostraka.errors import InvalidRequest, NotUpgraded
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.snapshot_pb2 import SnapshotResponse


async def request_snapshot(
    send: Callable[[Command], Awaitable[Reply]], ranges: Iterable[tuple[bytes, bytes | None]], at_unix_ms: int = 0
) -> SnapshotResponse | None:
    """Choose a snapshot of ascending ranges, in which an end that is empty or None means unbounded.

    The result is None until the upgrade to 0.10 is finished, and if a key is invalid. The caller then reads without a
    snapshot, which reports such a key in its own terms.
    """
    try:
        reply = await send(snapshot_command(ranges, at_unix_ms))
    except InvalidRequest, NotUpgraded:
        return None
    if not reply.snapshot.HasField("position"):
        return None
    reply.snapshot.position.cluster = reply.snapshot.header.cluster
    return reply.snapshot


def snapshot_command(ranges: Iterable[tuple[bytes, bytes | None]], at_unix_ms: int = 0) -> Command:
    """Build the request for a snapshot."""
    command = Command()
    command.snapshot.at_unix_ms = at_unix_ms
    for start, end in ranges:
        command.snapshot.ranges.add(start=start, end=end or b"")
    return command
