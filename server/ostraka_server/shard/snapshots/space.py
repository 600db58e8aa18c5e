"""Disk space for copies of stores: snapshots, and what a new shard begins with. All groups of a node share it."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol


class Space(Protocol):
    """What is free beyond the node's reserve."""

    def has_room(self, size: int) -> bool:
        """Whether so many bytes can be written, beside all that is set aside."""

    def set_aside(self, size: int) -> AbstractContextManager[None]:
        """To be entered while they are written: other groups do not count on the same room."""
