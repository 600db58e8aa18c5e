"""Decodes the values of a typed cache, and remembers the last valid value of each key. It does no I/O.

The cache stores a `Version` in place of each `KeyValue`, so that a decoded value follows its key through a reload and
a fork, and changes by whole revisions like the rest of the cache.

Rule 1. Each version is decoded once, and after the earlier versions of its key, even if nothing reads it.
Rule 2. An invalid version has the value of the version that it replaces. A key that was deleted has none.
"""

from __future__ import annotations

import _thread
import logging
from typing import Any, Final

from ostraka._typed.codec import Codec
from ostraka.errors import InvalidValue
from ostraka.transport import process
from ostraka.values import KeyValue

_logger: Final = logging.getLogger("ostraka")


class Version(KeyValue):
    """A key in a typed cache, with the result of decoding it."""

    replaced: Version | None = None
    """The previous version of the key, until this one is decoded."""
    is_decoded = False
    last_valid: tuple[Any] | None = None
    """The key's last valid value, if it has had one. It is wrapped in a tuple, because None can be a valid value."""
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

    def track(self, entry: KeyValue, replaced: KeyValue | None) -> KeyValue:
        """Return the version that the cache stores for an entry. The cache calls this on its event loop."""
        assert replaced is None or isinstance(replaced, Version)
        if replaced is not None and replaced == entry:  # A reload has found the key unchanged.
            return replaced

        version = Version(*entry)
        version.replaced = replaced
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
        try:
            version.last_valid = (self._codec.decode(version.value, version.key),)
        except InvalidValue as error:
            version.problem = error.why
            version.last_valid = None if replaced is None else replaced.last_valid
        version.is_decoded = True
        version.replaced = None

        if version.problem and version.last_valid is None:
            _logger.error("a typed cache has no valid value for a key, so reading that key fails: %s", version.problem)
        elif version.problem:
            _logger.error("a typed cache keeps the last valid value of a key: %s", version.problem)
