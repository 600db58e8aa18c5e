"""Builds the request for the position of a snapshot, which the client then reads with several requests."""

from collections.abc import Iterable

from ostraka.v1.exchange_pb2 import Command


def snapshot_command(
    ranges: Iterable[tuple[bytes, bytes | None]], at_unix_ms: int = 0, *, takes_ahead: bool = False
) -> Command:
    """Build the request for a snapshot of ascending ranges, in which an end that is empty or None means unbounded."""
    command = Command()
    command.snapshot.at_unix_ms = at_unix_ms
    command.snapshot.takes_ahead = takes_ahead
    for start, end in ranges:
        command.snapshot.ranges.add(start=start, end=end or b"")
    return command
