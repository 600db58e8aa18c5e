"""Decodes the values of a typed cache, and remembers the last valid value of each key. It does no I/O.

The cache stores a `Version` in place of each `KeyValue`, so that a decoded value follows its key through a reload and
a fork, and changes by whole revisions like the rest of the cache.

Rule 1. Each version is decoded once, and after the earlier versions of its key, even if nothing reads it.
Rule 2. An invalid version has the value of the version that it replaces. A key that was deleted has none.
Rule 3. In a first load, the fallback file supplies that value if it has a later one.
"""

from __future__ import annotations

import _thread
import logging
from typing import Any, Final

from ostraka._cache.saved import SavedState
from ostraka._typed.codec import Codec
from ostraka.errors import InvalidValue
from ostraka.transport import process
from ostraka.values import KeyValue

_logger: Final = logging.getLogger("ostraka")


class Version(KeyValue):
    """A key in a typed cache, with the result of decoding it."""

    replaced: Version | None = None
    """The previous version of the key, until this one is decoded."""
    saved: SavedState | None = None
    """The state of the fallback file, until this version is decoded."""
    is_decoded = False
    last_valid: tuple[Any] | None = None
    """The key's last valid value, if it has had one. It is wrapped in a tuple, because None can be a valid value."""
    kept: KeyValue | None = None
    """The stored form of `last_valid`, if this version is invalid."""
    problem = ""
    """The reason why this version is invalid, if it is."""


class Decoder:
    """Creates and decodes the versions of one cache. This class decodes each one as soon as it arrives."""

    def __init__(self, codec: Codec[Any]) -> None:
        self._codec = codec
        self._restart_in_child()
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        self._lock = _thread.RLock()  # A signal handler can read the cache on a thread that is decoding.

    def track(self, entry: KeyValue, replaced: KeyValue | None, saved: SavedState | None = None) -> KeyValue:
        """Return the version that the cache stores for an entry. The cache calls this on its event loop."""
        assert replaced is None or isinstance(replaced, Version)
        if replaced is not None and replaced == entry:  # A reload has found the key unchanged.
            needs_saved_value = saved is not None and replaced.is_decoded and replaced.last_valid is None
            if not needs_saved_value:
                return replaced

        version = Version(*entry)
        version.replaced = replaced
        if saved is not None:
            version.saved = saved
        self._on_arrival(version)
        return version

    def _on_arrival(self, version: Version) -> None:
        """Decode a new version immediately. The decoder of the blocking client overrides this."""
        self.decoded(version)

    def value(self, entry: KeyValue) -> Any:
        """Return the last valid value of an entry of the cache. Raises InvalidValue if it has never had one."""
        version = self.decoded(entry)
        if version.last_valid is None:
            invalid = InvalidValue(version.problem)
            invalid.key = version.key
            raise invalid
        return version.last_valid[0]

    def last_valid_entry(self, entry: KeyValue) -> KeyValue | None:
        """Return an entry of the cache if it is valid, and otherwise the last valid version of its key, if any."""
        version = self.decoded(entry)
        return version.kept if version.problem else version

    def decoded(self, entry: KeyValue) -> Version:
        """Return an entry of the cache, after decoding it if that is still necessary."""
        assert isinstance(entry, Version)
        if entry.is_decoded:
            return entry

        with self._lock:
            # An invalid version inherits the value of its predecessor, so the oldest version is decoded first.
            undecoded = []
            version: Version | None = entry
            while version is not None and not version.is_decoded:
                undecoded.append((version, version.replaced))
                version = version.replaced
            for version, replaced in reversed(undecoded):
                self._decode(version, replaced)
        return entry

    def _decode(self, version: Version, replaced: Version | None) -> None:
        saved = version.saved
        origin = ""
        try:
            version.last_valid = (self._codec.decode(version.value, version.key),)
        except InvalidValue as error:
            version.problem = error.why
            if replaced is not None:
                version.last_valid = replaced.last_valid
                version.kept = replaced.kept if replaced.problem else KeyValue(*replaced)
            if saved is not None and self._use_saved_value(version, saved):
                origin = f", from {saved.origin}"
        version.is_decoded = True
        version.replaced = None
        if saved is not None:
            version.saved = None

        if version.problem and version.last_valid is None:
            self._report(f"a typed cache has no valid value for a key, so reading that key fails: {version.problem}")
        elif version.problem:
            self._report(f"a typed cache keeps the last valid value of a key{origin}: {version.problem}")

    def _use_saved_value(self, version: Version, saved: SavedState) -> bool:
        """Give an invalid version the saved value, unless that is invalid too or older. Return whether it was used."""
        entry = saved.entries.get(version.key)
        if entry is None:
            return False
        if version.kept is not None:
            is_later = version.kept.mod_revision < entry.mod_revision < version.mod_revision
            if not is_later or entry.create_revision != version.create_revision:
                return False

        try:
            version.last_valid = (self._codec.decode(entry.value, entry.key),)
        except InvalidValue:
            return False
        version.kept = entry
        return True

    def _report(self, message: str) -> None:
        """Log an invalid value. The decoder of the blocking client overrides this."""
        _logger.error("%s", message)
