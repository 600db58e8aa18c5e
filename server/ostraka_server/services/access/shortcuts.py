"""Allows the most frequent requests without deriving their needs. Only the permission table denies."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import Any

from ostraka.v1.access_pb2 import READ, WRITE, Permission
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import GET, GETS, PUT, PUTS
from ostraka_server.services.access.rights import Rights

type Shortcut = Callable[[Any], bool]
"""Returns True only if the user has everything that `permissions.needs_of` yields for the request."""


class _Keys:
    """The keys on which a user has one permission, as sorted ranges."""

    def __init__(self, rights: Rights, permission: Permission.ValueType) -> None:
        ranges = [(grant.start, grant.end) for grant in rights.grants() if grant.permission == permission]
        if rights.is_admin:
            ranges = [(b"", b"")]
        self._starts = [start for start, _ in ranges]
        self._ends = [b"\0", *(end or None for _, end in ranges)]
        """`_ends[i + 1]` is the end of the range at `_starts[i]`, or None if that range is unbounded.

        `bisect_right(_starts, key)` is thus an index into this list. A key before all ranges gets `_ends[0]`, which no
        valid key is below.
        """

    def has(self, key: bytes) -> bool:
        end = self._ends[bisect_right(self._starts, key)]
        return end is None or b"" < key < end

    def has_all(self, keys: Sequence[bytes]) -> bool:
        """Return whether all keys are in the set. It takes one step for each range that they fall into."""
        keys = keys[:]  # A list is faster to traverse than a repeated field.

        # Usually one range covers both the lowest and the highest key.
        lowest = min(keys) if keys else b""
        if lowest:
            end = self._ends[bisect_right(self._starts, lowest)]
            if end is None or max(keys) < end:
                return True

        keys = sorted(keys)
        index = 0
        while index < len(keys):
            key = keys[index]
            if not self.has(key):
                return False
            end = self._ends[bisect_right(self._starts, key)]
            index = len(keys) if end is None else bisect_left(keys, end, index)
        return True


def shortcuts(rights: Rights) -> dict[CommandSpec[Any], Shortcut]:
    """Return the shortcuts of a user with these rights, by kind of command."""
    readable = _Keys(rights, READ)
    writable = _Keys(rights, WRITE)
    return {
        GET: lambda request: readable.has(request.key),
        PUT: lambda request: writable.has(request.key) and not request.prev_kv,
        GETS: lambda request: readable.has_all(request.keys),
        PUTS: lambda request: writable.has_all(request.keys),
    }
