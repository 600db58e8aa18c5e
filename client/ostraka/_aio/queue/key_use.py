"""Finds the jobs that use a deduplication key, and decides what becomes of another job with that key.

A *marker* is the key that names the *holder*: the ready, running or delayed job with a deduplication key. While the
holder runs, one *successor* can wait in the key's lane. A decision comes with *guards*, which are compares that are
true for as long as the decision is right.

A successor may still wait after its holder has ended, so a key without a marker is not always free. A request that
reads or compares the lane shares no batch, because that is a range. The successor therefore has a *flag*, which is a
single key. A put first assumes that there is none, and reads the lane only if that guard turns out to be false.
"""

from collections.abc import Callable, Sequence
from itertools import starmap
from typing import NamedTuple

from ostraka._aio.queue.moves import all_of
from ostraka._aio.store import KeyStore
from ostraka._core.state.base import core_of
from ostraka._protocol.key_ranges import next_key, prefix_end
from ostraka._protocol.queue_keys import NEW_JOB_VERSION, Keys
from ostraka.txn import Compare, Range, absent, exists, value, version

type Name = tuple[Keys, bytes]
"""A queue, and one of its deduplication keys."""


class Decision(NamedTuple):
    """The outcome of a put with a deduplication key. By default its job is added as the holder."""

    guards: Sequence[Compare] = ()
    absorbed_by: bytes | None = None
    """The key of the job that makes the new one unnecessary."""
    must_wait: bool = False
    """Whether the new job is added as the successor."""


class KeyUse(NamedTuple):
    """The use of one deduplication key or group, as it was read."""

    keys: Keys
    key: bytes
    named: bytes | None = None
    """The value of the marker, if that exists."""
    holder_version: int = 0
    """The version of the job that the marker names, or 0 if there is none."""
    successor: bytes | None = None
    """The key of the first job in the lane."""
    is_lane_read: bool = True
    """If this is false, the key is only assumed to have no successor."""

    @property
    def marker(self) -> bytes:
        """The key that names the holder."""
        return self.keys.marker(self.key)

    def decide(self, *, may_wait: bool) -> Decision:
        """Decide on a new job. Unless it `may_wait`, even a running holder absorbs it."""
        holder = self.named if self.holder_version else None
        if holder is not None and not may_wait:
            return Decision([exists(holder)], absorbed_by=holder)
        if holder is not None and self.holder_version == NEW_JOB_VERSION:
            return Decision([version(holder) == NEW_JOB_VERSION], absorbed_by=holder)
        if not self.is_lane_read:
            return Decision([absent(self.marker), absent(self.keys.successor_flag(self.key))])
        if self.successor is not None:
            return Decision([exists(self.successor)], absorbed_by=self.successor)
        if holder is not None:
            lane = self.keys.lane(self.key)
            return Decision([version(holder) > NEW_JOB_VERSION, absent(prefix=lane)], must_wait=True)
        return Decision(is_free(self.marker, self.named))


def is_free(marker: bytes, named: bytes | None) -> list[Compare]:
    """Return the guards that a marker is still absent, or still has the value `named`, which is no job.

    The workers of 0.3 left markers behind, and so do the tools of 0.11 for the failed job of a group.
    """
    return [absent(marker)] if named is None else [value(marker) == named, absent(named)]


def _first_of(start: bytes, end: bytes) -> Range:
    """Return the operation that reads the first row of a range, without its value."""
    return Range(start, end, limit=1, keys_only=True, without_count=True)


async def read_uses(
    client: KeyStore, names: Sequence[Name], left: Callable[[], float], *, expects_successors: bool = False
) -> list[KeyUse]:
    """Read the use of some deduplication keys. `left` returns the timeout of a request.

    Unless the caller `expects_successors`, the lane of a key without a marker or with a new holder is not read.
    """

    async def read_use(keys: Keys, key: bytes) -> KeyUse:
        marker = await client.get(keys.marker(key), timeout=left())
        named = None if marker is None else marker.value
        if not expects_successors:
            if named is None:
                return KeyUse(keys, key, is_lane_read=False)
            if await client.txn([version(named) == NEW_JOB_VERSION], timeout=left()):
                return KeyUse(keys, key, named, NEW_JOB_VERSION, is_lane_read=False)

        lane = keys.lane(key)
        first = _first_of(lane, prefix_end(lane))
        holders = [_first_of(named, next_key(named))] if named else []
        found = await client.txn(then=[first, *holders], timeout=left())
        holder_version = next((row.version for read in holders for row in found[read].kvs), 0)
        return KeyUse(keys, key, named, holder_version, next((row.key for row in found[first].kvs), None))

    # A blocking call may be running on its own thread, which cannot start tasks.
    if len(names) > 1 and core_of(client).caller.direct.current() is None:
        return await all_of(starmap(read_use, names))
    return [await read_use(*name) for name in names]
