"""The disk space for copies of stores, which snapshots and child shards need. All groups of a node share it."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol


class Space(Protocol):
    """The free disk space above the node's reserve."""

    def has_room(self, size: int) -> bool:
        """Return whether `size` bytes can be written in addition to all space that is set aside."""

    def set_aside(self, size: int) -> AbstractContextManager[None]:
        """Reserve `size` bytes while the context is active, so that other groups do not plan to use them."""
