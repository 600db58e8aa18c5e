"""Feature levels: which requests and records a shard may hold, and so which releases can take part in it.

1. A level is one number, which continues the number of the entry format. Each has all that the lower ones have.
2. Every release executes all levels from the first on.
3. A shard's level is state of its machine. Only an entry of a higher level raises it; nothing lowers it.
4. What a level added is not proposed below it: `calls/request_levels.py` lists the level of every request field.

machine/DESIGN.md, "Feature levels", says how to add one.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Level(IntEnum):
    """All levels that this release knows, with what each added."""

    FIRST = 4
    """What every release can do. A shard of this level is on disk as if there were no levels."""

    RECORDED = 5
    """The store says which level the shard has, so that a release that does not know it refuses the directory."""

    LEASES = 6
    """Leases, locks and fenced writes. Entries tell the group's time."""

    SHARDS = 7
    """Shards can be split."""

    TRANSACTIONS = 8
    """Transactions may be over several shards."""

    CLAIMED_LEASES = 9
    """A lease lasts for the puts that are staged with it, and ends even where these have filled it beyond its limit."""


HIGHEST: Final = max(Level)

REMEDY: Final = (
    f"this release knows feature levels {Level.FIRST} to {HIGHEST}: install one that knows it. The data is untouched"
)
"""To be said after what has another level, or none that can be read."""


class UnknownLevel(Exception):
    """Something has a feature level that this release does not know: the node must not go on."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what}; {REMEDY}")
