"""The committed history of a key range, as historical reads show it, and the checks of watchers and writers against it.

Nothing here uses the code that serves watches.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from itertools import zip_longest
from operator import attrgetter

from ostraka._protocol.values import Event

READS_IN_FLIGHT = 50


class CommittedHistory:
    """The changes to the keys with one prefix. The keys must be in one shard, and absent at the first revision."""

    def __init__(self, prefix, revision):
        self.prefix = prefix
        self.revision = revision
        self.events = []
        self._state = {}

    async def read_through(self, client, revision):
        """Read the keys at every revision up to this one, and record the differences."""

        async def state_at(revision):
            return {kv.key: kv async for kv in client.range(prefix=self.prefix, revision=revision)}

        for first in range(self.revision + 1, revision + 1, READS_IN_FLIGHT):
            revisions = range(first, min(first + READS_IN_FLIGHT, revision + 1))
            for state in await asyncio.gather(*map(state_at, revisions)):
                self.append(state)

    def append(self, state):
        """Record the next revision, given as a dictionary of each key's `KeyValue`."""
        self.revision += 1
        for key in sorted({*self._state, *state}):
            prev, kv = self._state.get(key), state.get(key)
            if kv is None:
                self.events.append(Event("delete", key, b"", self.revision, prev=prev))
            elif kv != prev:
                assert kv.mod_revision == self.revision, f"{kv} first appears at revision {self.revision}"
                self.events.append(
                    Event("put", key, kv.value, self.revision, kv.create_revision, kv.version, prev=prev)
                )
        self._state = state

    def check_watcher(self, name, events):
        """Check that a watcher with `prev_kv` has delivered exactly this history, and each key's events in order."""
        delivered = [each for each in events if each.key.startswith(self.prefix) and each.revision <= self.revision]
        # A late part of a transaction overtakes the lower revisions of other keys.
        delivered = sorted((each._replace(more=False) for each in delivered), key=attrgetter("key"))
        for number, (found, expected) in enumerate(zip_longest(delivered, sorted(self.events, key=attrgetter("key")))):
            assert found == expected, f"{name}: event {number} of {self.prefix} is {found} instead of {expected}"


@dataclass
class WriterResults:
    """The outcomes that the writers received. Each write has its own value, which it puts into one or more keys."""

    applied: dict = field(default_factory=dict)
    """The keys of each acknowledged value."""
    unknown: dict = field(default_factory=dict)
    """The keys of each value whose outcome is unknown."""
    revisions: dict = field(default_factory=dict)
    """The revision of each acknowledged plain put, by its value."""
    deletes: list = field(default_factory=list)
    """The prefix, the revision and the number of deleted keys of each acknowledged delete that found a key."""
    unknown_deletes: int = 0

    def check(self, events):
        """Check that the events have each applied write once, each unknown one whole or not at all, and no other."""
        written = {}
        for event in events:
            if event.kind == "put":
                written.setdefault(event.value, []).append(event.key)
                assert self.revisions.get(event.value, event.revision) == event.revision, f"wrong revision: {event}"
        for value in {*written, *self.applied}:
            keys, expected = sorted(written.get(value, ())), self.applied.get(value) or self.unknown.get(value, [])
            assert keys == expected, f"{value} was put into {keys} instead of {expected}"
        deleted = Counter((directory_of(each.key), each.revision) for each in events if each.kind == "delete")
        for prefix, revision, count in self.deletes:
            assert deleted.pop((prefix, revision), 0) == count, f"revision {revision} did not delete {count} keys"
        assert len(deleted) <= self.unknown_deletes, f"no writer made the deletes {deleted}"


def directory_of(key):
    """Return a key's prefix up to and including its last slash."""
    return key[: key.rindex(b"/") + 1]
