"""Builds small states of a fallback file, and saves them."""

from pathlib import Path

from ostraka._aio.cache.file import FallbackFile, Outcome, Saving
from ostraka._aio.cache.saved import SavedState
from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.values import KeyValue
from ostraka._util.clock import SystemWallClock

KEYS = b"a", b"z"


def state(*revisions: int, cluster: int = 7, invalid="", absent="", kept="", **versions: int) -> SavedState:
    """Return a state of one shard, or of two that meet at "m". Each key's value is its revision."""
    position = Cursor((b"a", b"m")[: len(revisions)], revisions, b"z", cluster)
    entries = {key.encode(): KeyValue(key.encode(), b"%d" % each, 1, each, 1) for key, each in versions.items()}
    flagged = [frozenset(key.encode() for key in keys) for keys in (invalid, absent, kept)]
    return SavedState(position, entries, *flagged)


def file_at(path: Path, keys: tuple[bytes, bytes] = KEYS) -> FallbackFile:
    return FallbackFile(path, keys, SystemWallClock())


def save(fallback: FallbackFile, saved: SavedState, goal: Cursor | None = None) -> Outcome:
    return fallback.save(Saving(saved.position, lambda: saved, goal, has_had_keys=bool(saved.entries), current_ms=0))
