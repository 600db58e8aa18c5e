"""Builds small states of a fallback file, and saves them."""

from __future__ import annotations

from ostraka._cache.file import FallbackFile, Outcome, Saving
from ostraka._cache.saved import SavedState
from ostraka._feed.cursor import Cursor
from ostraka.values import KeyValue

KEYS = b"a", b"z"


def state(*revisions: int, cluster: int = 7, invalid=(), **versions: int) -> SavedState:
    """Return a state of one shard, or of two that meet at "m". Each key's value is its revision."""
    position = Cursor((b"a", b"m")[: len(revisions)], revisions, b"z", cluster)
    entries = {key.encode(): KeyValue(key.encode(), b"%d" % each, 1, each, 1) for key, each in versions.items()}
    return SavedState(position, entries, frozenset(key.encode() for key in invalid))


def save(fallback: FallbackFile, saved: SavedState, goal: Cursor | None = None) -> Outcome:
    return fallback.save(Saving(saved.position, lambda: saved, goal, has_had_keys=bool(saved.entries)))
