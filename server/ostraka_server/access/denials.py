"""Builds the errors that deny a request. Each names the user, the permission and the key range."""

from __future__ import annotations

from ostraka.v1.access_pb2 import LOCK, READ, WRITE, Permission
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.access.rights import Need
from ostraka_server.calls.conditions import Condition
from ostraka_server.commands.bounds import after_prefix

KEY_BYTES_MAX = 128
"""A longer key is shortened in a message."""


def denied(user: str, operation: str, need: Need | None, *, is_batch: bool = False) -> Reply:
    """Build the error for a user who lacks `need`. None means that no client may make the request.

    The error for a batch makes an SDK resend the members separately, so that only the denied ones fail.
    """
    if need is None:
        return Condition.PERMISSION_DENIED.reply(f"user {user!r} may not use {operation}: no permission allows it")
    problem = f"user {user!r} lacks the permission {describe(need)}"
    if is_batch:
        return Condition.BATCH_DENIED.reply(f"{problem}, which a request in this batch needs: send each separately")
    return Condition.PERMISSION_DENIED.reply(
        f"{problem}, which {operation} needs: ask an admin to grant it with `ostraka role grant`"
    )


def describe(need: Need) -> str:
    """Describe a permission and its range, as in "`write` on the key 'a'"."""
    name = f"`{Permission.Name(need.permission).lower()}`"
    if need.permission not in (READ, WRITE, LOCK):
        return f"{name} on the cluster"
    return f"{name} on {describe_range(need.start, need.end, 'lock' if need.permission == LOCK else 'key')}"


def describe_range(start: bytes, end: bytes | None, noun: str = "key") -> str:
    """Describe the keys or locks in [start, end). An `end` of None means unbounded."""
    if end == start + b"\0":
        return f"the {noun} {_quoted(start)}"
    if end is None:
        return f"all {noun}s" if start <= b"\0" else f"the {noun}s from {_quoted(start)} on"
    if end == after_prefix(start):
        return f"the {noun}s with the prefix {_quoted(start)}"
    return f"the {noun}s in [{_quoted(start)}, {_quoted(end)})"


def _quoted(key: bytes) -> str:
    """Return a key in quotes, with all bytes other than printable ASCII escaped."""
    return repr(key[:KEY_BYTES_MAX])[1:] + ("..." if len(key) > KEY_BYTES_MAX else "")
