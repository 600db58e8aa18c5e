"""The keys of the recipes. The nodes need them too, because a queue counts toward the quota of its name."""

from __future__ import annotations

from typing import Final

ROOT: Final = b"_recipes/"
QUEUES: Final = ROOT + b"queue/"


def escaped(name: bytes) -> bytes:
    """Return a name without slashes, so that no recipe's prefix starts with that of another."""
    return name.replace(b"%", b"%25").replace(b"/", b"%2F")
