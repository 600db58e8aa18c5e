"""The disk space for copies of stores, which snapshots and child shards need. All groups of a node share it."""

from contextlib import AbstractContextManager
from typing import Protocol


class Space(Protocol):
    """The free disk space above the node's reserve."""

    def has_room(self, size: int) -> bool:
        """Return whether `size` bytes can be written in addition to all space that is set aside."""

    def has_room_to_catch_up(self, size: int) -> bool:
        """Return whether a snapshot of `size` bytes may be received."""

    def must_reclaim(self, size: int) -> bool:
        """Return whether a growing file of `size` bytes has become a danger to the node."""

    def set_aside(self, size: int) -> AbstractContextManager[None]:
        """Reserve `size` bytes while the context is active, so that other groups do not plan to use them."""
