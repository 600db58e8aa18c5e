"""Permissions on key ranges: what a request needs, and what a user has."""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from ostraka._protocol.key_ranges import prefix_end
from ostraka._protocol.recipe_keys import KINDS
from ostraka.v1.access_pb2 import ADMIN, BACKUP, MONITOR, READ, AccessGrant, Permission

_NAMES = re.compile(rb"_recipes/(" + b"|".join(KINDS) + rb")/((?:[^%/]|%25|%2F)+)")
"""The prefix of the keys of the recipes whose names begin alike, with their kind and that escaped beginning."""
_RECIPE = re.compile(_NAMES.pattern + b"/")
"""The prefix under which the SDK keeps the keys of one recipe, with its kind and its escaped name."""


class Need(NamedTuple):
    """A permission that a request needs on the range [start, end). An `end` of None means unbounded.

    The permissions on the cluster, `monitor`, `backup` and `admin`, have the default range.
    """

    permission: Permission.ValueType
    start: bytes = b""
    end: bytes | None = None


class Grant(NamedTuple):
    """A permission on the range [start, end), in the form of an `AccessGrant`: an empty `end` means unbounded."""

    permission: Permission.ValueType
    start: bytes = b""
    end: bytes = b""

    def to_message(self) -> AccessGrant:
        """Return the grant as the API represents it."""
        return AccessGrant(permission=self.permission, start=self.start, end=self.end)


class Recipe(NamedTuple):
    """One of the SDK's recipes, such as the queue with a certain name."""

    kind: str
    name: bytes


class Ranges:
    """A set of keys, stored as sorted ranges that neither overlap nor touch."""

    def __init__(self, ranges: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(ranges, key=itemgetter(0)):
            self._add(start, end)

    def _add(self, start: bytes, end: bytes | None) -> None:
        """Add a range that does not start before any earlier one. It is merged into the last range if they touch."""
        if self._ends:
            last_end = self._ends[-1]
            if last_end is None:
                return
            if start <= last_end:
                self._ends[-1] = None if end is None else max(end, last_end)
                return
        self._starts.append(start)
        self._ends.append(end)

    def __iter__(self) -> Iterator[tuple[bytes, bytes | None]]:
        return zip(self._starts, self._ends, strict=True)

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains `start` and all other keys of [start, end)."""
        index = bisect_right(self._starts, start) - 1
        if index < 0:
            return False
        last = self._ends[index]
        return last is None or (start < last and end is not None and end <= last)

    def overlaps(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains any key of [start, end)."""
        following = bisect_right(self._starts, start)
        starts_within = following < len(self._starts) and (end is None or self._starts[following] < end)
        return starts_within or self.covers(start, start + b"\0")


class Rights:
    """The union of a user's grants. A check takes logarithmic time in their number."""

    def __init__(self, grants: Iterable[Grant | AccessGrant]) -> None:
        ranges: dict[Permission.ValueType, list[tuple[bytes, bytes | None]]] = {}
        for grant in grants:
            ranges.setdefault(grant.permission, []).append((grant.start, grant.end or None))
        if BACKUP in ranges:  # A backup reads every key, and finds the replicas that confirm it.
            ranges |= {READ: [(b"", None)], MONITOR: [(b"", None)]}
        self._ranges = {permission: Ranges(bounds) for permission, bounds in sorted(ranges.items())}
        self.is_admin = ADMIN in ranges

    def allows(self, need: Need) -> bool:
        """Return whether the grants cover the whole range of `need`. `admin` includes every other permission.

        A grant on a name also covers the keys of the recipes with that name. A grant to read a prefix also covers
        one scan of the recipes whose names have that prefix.
        """
        if self.is_admin:
            return True
        ranges = self._ranges.get(need.permission)
        if ranges is None:
            return False
        return (
            ranges.covers(need.start, need.end)
            or _covers_recipe_name(ranges, need)
            or (need.permission == READ and _covers_recipe_names(ranges, need))
        )

    def overlaps(self, need: Need) -> bool:
        """Return whether the grants cover all or a part of `need`."""
        ranges = self._ranges.get(need.permission)
        return self.allows(need) or (ranges is not None and ranges.overlaps(need.start, need.end))

    def grants(self) -> list[AccessGrant]:
        """Return the shortest list of grants that is equivalent to these rights."""
        return [
            AccessGrant(permission=permission, start=start, end=end or b"")
            for permission, ranges in self._ranges.items()
            for start, end in ranges
        ]


def recipe_of(need: Need) -> Recipe | None:
    """Return the recipe within whose keys `need` lies, or None."""
    found = _RECIPE.match(need.start)
    if found is None:
        return None
    if need.end is None or need.end > prefix_end(found[0]):
        return None
    kind, escaped_name = found.groups()
    return Recipe(kind.decode(), unquote_to_bytes(escaped_name))


def _covers_recipe_name(ranges: Ranges, need: Need) -> bool:
    """Return whether `need` lies within the keys of one recipe whose name is in `ranges`."""
    recipe = recipe_of(need)
    return recipe is not None and ranges.covers(recipe.name, recipe.name + b"\0")


def _covers_recipe_names(ranges: Ranges, need: Need) -> bool:
    """Return whether `need` lies within the keys of the recipes whose names have a prefix that is in `ranges`."""
    # The prefix is derived from the end of the range, because the start advances with each page of a scan.
    if not need.end or need.end[-1] == 0:
        return False
    stem = need.end[:-1] + bytes([need.end[-1] - 1])
    found = _NAMES.fullmatch(stem)
    if found is None or not need.start.startswith(stem):
        return False
    names = unquote_to_bytes(found[2])
    return ranges.covers(names, prefix_end(names) if names.strip(b"\xff") else None)
