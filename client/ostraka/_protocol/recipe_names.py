"""Chooses the keys of a recipe."""

from ostraka._protocol.codec import Bytes, as_bytes
from ostraka._protocol.recipe_keys import ROOT, escaped


def recipe_prefix(kind: str, name: Bytes) -> bytes:
    """Return the prefix of a recipe's keys. Slashes in the name are escaped, so no prefix starts with another.

    Raises:
        ValueError: The name is empty.
    """
    raw = as_bytes(name)
    if not raw:
        raise ValueError(f"the name of a {kind} must not be empty")
    return b"%b%b/%b/" % (ROOT, kind.encode(), escaped(raw))
