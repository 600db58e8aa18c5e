"""The state that a fallback file holds, and the rule that combines two such states. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from ostraka._feed.cursor import Cursor
from ostraka.values import KeyValue


@dataclass(frozen=True)
class SavedState:
    """The keys that existed at a position, each with its last valid version."""

    position: Cursor
    entries: Mapping[bytes, KeyValue]
    invalid: frozenset[bytes] = frozenset()
    """The keys of which no valid version is known. They are saved too, so that they do not appear to be missing."""
    origin: str = field(default="", compare=False)
    """Describes the file from which the state was read, and its age, for log messages."""

    def has_same_keys_and_values(self, other: SavedState) -> bool:
        """Return whether the states differ at most in their revisions of the shards."""
        is_same_cluster = self.position.cluster == other.position.cluster
        return is_same_cluster and self.entries == other.entries and self.invalid == other.invalid


class Track(Protocol):
    """Validates the entries of a typed cache."""

    def track(self, entry: KeyValue, replaced: KeyValue | None, saved: SavedState | None = None) -> KeyValue:
        """Return the object to store for an entry, given the one that it replaces and the fallback file's state."""

    def last_valid_entry(self, entry: KeyValue) -> KeyValue | None:
        """Return a stored object if it is valid, and otherwise the last valid version of its key, if there is one."""


def state_to_save(position: Cursor, entries: Mapping[bytes, KeyValue], track: Track | None) -> SavedState:
    """Return the state of a copy, in which each invalid entry is replaced with its last valid version."""
    if track is None:
        return SavedState(position, entries)

    saved = dict(entries)
    invalid = set()
    for key, entry in entries.items():
        valid = track.last_valid_entry(entry)
        if valid is None:
            invalid.add(key)
        elif valid is not entry:
            # `merged` compares these revisions, but the valid version may precede a deletion, or be another cluster's.
            revision = valid.mod_revision if valid.mod_revision < entry.mod_revision else 0
            saved[key] = KeyValue(key, valid.value, entry.create_revision, revision, valid.version)
    return SavedState(position, saved, frozenset(invalid))


def includes(position: Cursor, other: Cursor) -> bool:
    """Return whether two positions belong to one cluster, and the first has reached the second."""
    return position.cluster == other.cluster and position.has_reached(other)


def merged(ours: SavedState, theirs: SavedState) -> SavedState:
    """Combine two states of one cluster, so that no key goes back to an older version.

    Each key is decided separately, because either state can be ahead of the other in some of the shards.
    """
    entries = {}
    invalid = set()
    for key in ours.entries.keys() | theirs.entries.keys():
        is_ours_newer = ours.position.revision_of(key) >= theirs.position.revision_of(key)
        newer, older = (ours, theirs) if is_ours_newer else (theirs, ours)
        if key not in newer.entries:  # The key has been deleted.
            continue

        source = older if _has_later_valid_version(older, newer, key) else newer
        entries[key] = source.entries[key]
        if key in source.invalid:
            invalid.add(key)

    position = ours.position
    for start, end, revision in theirs.position.parts():
        position = position.advanced(start, end, revision)
    return SavedState(position, entries, frozenset(invalid))


def _has_later_valid_version(older: SavedState, newer: SavedState, key: bytes) -> bool:
    """Return whether the process with the newer state has missed a valid version before the key became invalid."""
    candidate = older.entries.get(key)
    entry = newer.entries[key]
    if candidate is None or key in older.invalid or candidate.create_revision != entry.create_revision:
        return False
    return key in newer.invalid or candidate.mod_revision > entry.mod_revision
