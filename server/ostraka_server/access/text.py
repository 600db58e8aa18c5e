"""Renders names, keys and permissions for messages and logs, as one line of printable ASCII of a bounded length."""

from __future__ import annotations

from ostraka.v1.access_pb2 import ADMIN, MONITOR, Permission
from ostraka_server.access.rights import Need
from ostraka_server.commands.bounds import after_prefix

SHOWN_MAX = 128
"""The number of characters or bytes after which a name or a key is cut off."""


def show(value: str | bytes | Need) -> str:
    """Return a name or a key in quotes, or a permission with its range, such as `write on the prefix "orders/"`."""
    if isinstance(value, Need):
        permission = Permission.Name(value.permission).lower()
        return permission if value.permission in (MONITOR, ADMIN) else f"{permission} on {_range(*value[1:])}"
    text = value[:SHOWN_MAX] if isinstance(value, str) else value[:SHOWN_MAX].decode("latin-1")
    escaped = text.encode("unicode_escape").decode("ascii").replace('"', '\\"')
    return f'"{escaped}"' + ("..." if len(value) > SHOWN_MAX else "")


def _range(start: bytes, end: bytes | None) -> str:
    if end is None and start in (b"", b"\0"):
        return "all keys"
    if end == start + b"\0":
        return f"the key {show(start)}"
    if end == after_prefix(start):
        return f"the prefix {show(start)}"
    return f"the keys from {show(start)}" + (" on" if end is None else f" up to {show(end)}")
