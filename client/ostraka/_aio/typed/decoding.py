"""Decodes the values of a typed cache, and remembers the last valid value of each key. It does no I/O.

The cache stores a `Version` in place of each `KeyValue`, so that a decoded value follows its key through a reload and
a fork, and changes by whole revisions like the rest of the cache.

Rule 1. Each version is decoded once, and after the earlier versions of its key, even if nothing reads it.
Rule 2. An invalid version has the last valid state of its key: the value of the version that it replaces, or the key's
absence if the cache has had a state without it.
Rule 3. In a first load, the fallback file supplies that state if it has a later one.
Rule 4. No reader can change the decoded value, because each gets a copy of its mutable parts.
"""

import _thread
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ostraka._aio.cache.saved import SavedState
from ostraka._aio.typed.codec import Codec
from ostraka._aio.typed.copies import copier_of
from ostraka._protocol.values import KeyValue
from ostraka._util import process
from ostraka.errors import InvalidValue

_logger: Final = logging.getLogger("ostraka")


class Version(KeyValue):
    """A key in a typed cache, with the result of decoding it."""

    replaced: Version | None = None
    """The previous version of the key, until this one is decoded."""
    saved: SavedState | None = None
    """The state of the fallback file, until this version is decoded."""
    is_decoded = False
    last_valid: Callable[[], Any] | None = None
    """Returns the key's last valid value for one reader, if the key has had such a value."""
    counts_as_absent = False
    """Whether this version is invalid, and the key's last valid state is that it did not exist."""
    is_new = False
    """Whether the cache has had a state without the key just before this version."""
    kept: KeyValue | None = None
    """The stored form of `last_valid`, if this version is invalid."""
    problem = ""
    """The reason why this version is invalid, if it is."""

    def read(self) -> Any:
        """Return the last valid value of a decoded version. Raises InvalidValue if the key has never had one."""
        if self.last_valid is None:
            invalid = InvalidValue(self.problem)
            invalid.key = self.key
            raise invalid
        return self.last_valid()


class Decoder:
    """Creates and decodes the versions of one cache. This class decodes each one as soon as it arrives."""

    def __init__(self, codec: Codec[Any]) -> None:
        self._codec = codec
        self._restart_in_child()
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        self._lock = _thread.RLock()  # A signal handler can read the cache on a thread that is decoding.

    def track(
        self, entry: KeyValue, replaced: KeyValue | None, saved: SavedState | None = None, *, is_new: bool = False
    ) -> KeyValue:
        """Return the version that the cache stores for an entry. The cache calls this on its event loop."""
        assert replaced is None or isinstance(replaced, Version)
        if replaced is not None and replaced == entry:  # A reload has found the key unchanged.
            needs_saved_value = saved is not None and replaced.is_decoded and replaced.last_valid is None
            if not needs_saved_value:
                return replaced

        version = Version(*entry)
        version.replaced = replaced
        version.is_new = is_new
        if saved is not None:
            version.saved = saved
        self._on_arrival(version)
        return version

    def _on_arrival(self, version: Version) -> None:
        """Decode a new version immediately. The decoder of the blocking client overrides this."""
        self.decoded(version)

    def last_valid_entry(self, entry: KeyValue) -> KeyValue | None:
        """Return an entry of the cache if it is valid, and otherwise the last valid version of its key, if any."""
        version = self.decoded(entry)
        return version.kept if version.problem else version

    def counts_as_absent(self, entry: KeyValue) -> bool:
        """Return whether an entry of the cache is invalid, and its key did not exist in its last valid state."""
        return self.decoded(entry).counts_as_absent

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
            version.last_valid = self._reader_of(KeyValue(*version))
        except InvalidValue as error:
            version.problem = error.why
            version.counts_as_absent = version.is_new
            if replaced is not None:
                version.last_valid = replaced.last_valid
                version.counts_as_absent = replaced.counts_as_absent
                version.kept = replaced.kept if replaced.problem else KeyValue(*replaced)
            if saved is not None and self._use_saved_state(version, saved):
                origin = f", from {saved.origin}"
        version.is_decoded = True
        version.replaced = None
        if saved is not None:
            version.saved = None

        if version.counts_as_absent:
            self._report(f"a typed cache treats a new key as missing{origin}: {version.problem}")
        elif version.problem and version.last_valid is None:
            self._report(f"a typed cache has no valid value for a key, so reading that key fails: {version.problem}")
        elif version.problem:
            self._report(f"a typed cache keeps the last valid value of a key{origin}: {version.problem}")

    def _reader_of(self, entry: KeyValue) -> Callable[[], Any]:
        """Validate an entry, and return a function that gives each reader its value. Raises InvalidValue."""
        value = self._codec.decode(entry.value, entry.key)
        try:
            copier = copier_of(value)
        except Exception:  # The object cannot be copied, and its own methods can raise anything.
            return partial(self._codec.decode, entry.value, entry.key)
        return copier or (lambda: value)

    def _use_saved_state(self, version: Version, saved: SavedState) -> bool:
        """Give an invalid version the saved state, unless that is invalid too or older. Return whether it was used."""
        has_own_state = version.kept is not None or version.counts_as_absent
        if saved.lacks(version.key):
            version.counts_as_absent |= not has_own_state
            return not has_own_state

        entry = saved.entries[version.key]
        if has_own_state:
            kept_revision = 0 if version.kept is None else version.kept.mod_revision
            is_later = kept_revision < entry.mod_revision < version.mod_revision
            if not is_later or entry.create_revision != version.create_revision:
                return False

        try:
            version.last_valid = self._reader_of(entry)
        except InvalidValue:
            return False
        version.kept = entry
        version.counts_as_absent = False
        return True

    def _report(self, message: str) -> None:
        """Log an invalid value. The decoder of the blocking client overrides this."""
        _logger.error("%s", message)
