"""Chooses the keys of a recipe."""

from __future__ import annotations

from typing import Final

from ostraka._codec import Bytes, as_bytes

ROOT: Final = b"_recipes/"


def recipe_prefix(kind: str, name: Bytes) -> bytes:
    """Return the prefix of a recipe's keys. Slashes in the name are escaped, so that no prefix starts with another.

    Raises:
        ValueError: The name is empty.
    """
    if not (raw := as_bytes(name)):
        raise ValueError(f"the name of a {kind} must not be empty")
    return b"%b%b/%b/" % (ROOT, kind.encode(), raw.replace(b"%", b"%25").replace(b"/", b"%2F"))
