"""Feature levels, which determine the requests and records that a shard may hold and the releases that can host it.

1. A level is a number that continues the numbering of the entry format. Each level includes all lower levels.
2. Every release executes all levels from the first up to its highest.
3. A shard's level is part of its machine's state. Only an entry of a higher level raises it, and nothing lowers it.
4. A feature is never proposed below its level. `calls/request_levels.py` lists the level of every request field.

To add a level, see "Feature levels" in machine/DESIGN.md.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Level(IntEnum):
    """The levels that this release supports, with the features that each one added."""

    FIRST = 4
    """The features of every release. On disk, a shard at this level looks as it did before levels were introduced."""

    RECORDED = 5
    """The store records the shard's level, so that a release that does not support the level rejects the directory."""

    LEASES = 6
    """Leases, locks and fenced writes. Entries carry the group's time."""

    SHARDS = 7
    """Shards can be split."""

    TRANSACTIONS = 8
    """Cross-shard transactions."""

    CLAIMED_LEASES = 9
    """A lease stays alive for the staged puts that use it, and can end even if those puts took it past its limit."""

    TOKEN_BASE = 10
    """Fencing tokens have a base, which keeps them small in new clusters and can be raised to a floor."""


HIGHEST: Final = max(Level)

REMEDY: Final = (
    f"this release knows feature levels {Level.FIRST} to {HIGHEST}: install a release that supports the data's level. "
    "The data is untouched"
)
"""The end of every error message about a feature level that is unsupported or unreadable."""


class UnknownLevel(Exception):
    """Data has a feature level that this release does not support. The node must stop."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what}; {REMEDY}")
