"""Remembers the keys of a subscription, so that it can determine what has changed after it has lost its position.

Rule 1. A key is unchanged if it has the same revision as before. The order of the revisions does not matter, because
`ostraka recover` can give a key an earlier one.
Rule 2. In another cluster, every key differs. The missing keys are reported as deleted only if that cluster is known to
be a finished restore, because any other may be empty only because it awaits one.
"""

from collections.abc import Sequence

from ostraka._protocol.feed.cursor import Cursor
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.watch_pb2 import Event


class SeenKeys:
    """The keys that exist according to the events of a subscription. It does no I/O."""

    def __init__(self, *, keeps_values: bool, follows_only_restores: bool) -> None:
        self._follows_only_restores = follows_only_restores
        self._keeps_values = keeps_values
        self._keys: dict[bytes, KeyValue | int] = {}
        """The latest version of each key, or only its revision without `keeps_values`."""
        self._cluster = 0
        self._unconfirmed: set[bytes] = set()
        """The keys that have not appeared in the state that is being read."""
        self._foreign: set[bytes] = set()
        """The keys that were last seen in another cluster, so that their revisions cannot be compared."""

    def __contains__(self, key: bytes) -> bool:
        """Return whether a key exists. Any thread may call this."""
        return key in self._keys

    def begin_state(self, cluster: int) -> None:
        """Prepare for the pages of a cluster's current state."""
        if cluster != self._cluster:
            if not self._follows_only_restores:
                self._keys = {}
            self._foreign = set(self._keys)
        self._cluster = cluster
        self._unconfirmed = set(self._keys)

    def changes_in(self, page: Sequence[Event]) -> list[Event]:
        """Return a put for each key in a page of the state that is new or has another version. Call `record` next."""
        changes = []
        for event in page:
            seen = self._keys.get(event.kv.key, 0)
            revision = seen if isinstance(seen, int) else seen.mod_revision
            if revision != event.kv.mod_revision or event.kv.key in self._foreign:
                changes.append(Event(kv=event.kv, prev_kv=_version(seen)))
        return changes

    def record(self, events: Sequence[Event]) -> None:
        """Record changes, or a page of the state."""
        for event in events:
            kv = event.kv
            key = kv.key
            self._unconfirmed.discard(key)
            self._foreign.discard(key)
            if event.kind == Event.DELETE:
                self._keys.pop(key, None)
            elif self._keeps_values:
                kept = KeyValue()
                kept.CopyFrom(kv)  # The original would keep its whole response in memory.
                self._keys[key] = kept
            else:
                self._keys[key] = kv.mod_revision

    def end_state(self, cursor: Cursor) -> list[Event]:
        """Return a delete for each key that the state at `cursor` has lacked, and forget those keys."""
        deletes = []
        for key in sorted(self._unconfirmed):
            deleted = KeyValue(key=key, mod_revision=cursor.revision_of(key))
            deletes.append(Event(kind=Event.DELETE, kv=deleted, prev_kv=_version(self._keys.pop(key))))
        self._unconfirmed = set()
        self._foreign = set()
        return deletes


def _version(seen: KeyValue | int) -> KeyValue | None:
    return None if isinstance(seen, int) else seen
