"""Samples the keys of the requests that a replica serves, so that a split by load can choose its key."""

from collections.abc import Iterable
from random import Random

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.call import Call
from ostraka_server.rules.commands.spans import LEASES
from ostraka_server.rules.commands.table import RANGE

KEYS_MAX = 1024
"""The number of keys at which a sample stops growing until it is taken."""


class RequestSample:
    """A random sample of the keys that requests read or write. Only the requests that are chosen are examined."""

    def __init__(self) -> None:
        self.interval = 0.0
        """The average number of operations for each sampled key. While it is 0, callers must add nothing."""
        self._keys: list[bytes] = []
        self._gap = 0.0
        """The distance to the next sampled operation. It is counted in intervals, because their length changes."""
        self._random = Random(0)

    def take(self) -> list[bytes]:
        """Remove and return the keys that have been sampled."""
        keys = self._keys
        self._keys = []
        return keys

    def stop(self) -> None:
        """Stop sampling, and discard the sample."""
        self.interval = 0.0
        self._keys.clear()

    def add_writes(self, calls: Iterable[Call]) -> None:
        """Count writes that have been applied."""
        for call in calls:
            if count := self._advance(call.size):
                self._choose(_keys_of(call), count)

    def add_read(self, call: Call, reply: Reply) -> None:
        """Count a read. A range counts as the keys that it has returned, as it does in the request rate."""
        if call.spec is RANGE:
            if count := self._advance(len(reply.range.kvs)):
                self._choose([kv.key for kv in reply.range.kvs], count)
        elif count := self._advance(call.size):
            self._choose(_keys_of(call), count)

    def _advance(self, operations: int) -> int:
        """Pass these operations, and return how many are sampled. The gaps are random, because a workload may cycle."""
        count = 0
        self._gap -= operations / self.interval
        while self._gap < 0:
            self._gap += self._random.expovariate(1.0)
            count += 1
        return min(count, KEYS_MAX - len(self._keys))

    def _choose(self, keys: list[bytes], count: int) -> None:
        if keys:
            self._keys += self._random.choices(keys, k=count)


def _keys_of(call: Call) -> list[bytes]:
    return [span.start for span in call.spec.spans(call.request) if span.namespace is not LEASES]
