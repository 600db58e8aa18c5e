"""Counts the bytes of the keys and values under the prefixes that have a quota. No result depends on these counts.

Rule 1. A meter covers the keys of its `counted_prefixes` below its `next_key`. Each change to them adjusts it.
Rule 2. An entry with `metering` either replaces the list of meters, or measures the next `STEP_KEYS` keys.
Rule 3. A list that is older than the current one is ignored. After a recovery, all meters start again.
Rule 4. After a split, the parent keeps its sizes and the child starts at 0. Only the sum over all shards is meaningful.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from ostraka._protocol.recipe_keys import QUEUES, escaped
from ostraka_server.base.values import KEY, ORDER_KEY, STORED, VALUE, PastFields, Row
from ostraka_server.rules.commands.bounds import Bounds, PrefixMap, prefix_within
from ostraka_server.rules.machine.key_range import KeyRange
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.rules.machine.mvcc.stepwise import Steps, in_parts
from ostraka_server.rules.machine.mvcc.walk import Walk
from ostraka_server.rules.machine.records import decoded
from ostraka_server.wire.quota_pb2 import Metering, Meters

STEP_KEYS = 1024
"""The number of keys that one entry measures. It is part of the entry format, like `PREFIX_COST_KEYS`."""

PREFIX_COST_KEYS = 32
"""Starting to measure a quota counts as this many keys, which bounds an entry that measures many empty ones."""

_CHANGES_PER_STEP = 2048
_NAME = b"meters"


def counted_prefixes(prefix: bytes) -> Sequence[bytes]:
    """Return the disjoint prefixes of a quota in order: its own, and that of the queues whose names start with it."""
    queues = QUEUES + escaped(prefix)
    return [prefix] if queues.startswith(prefix) else sorted([prefix, queues])


@dataclass(slots=True)
class Meter:
    """The size of one quota's prefix in one shard. `wire/quota.proto` describes the fields."""

    prefix: bytes
    id: int
    size_bytes: int = 0
    next_key: bytes | None = b""
    """The key at which the measuring continues, or None once the meter covers all its keys."""


class Usage:
    """The meters of one shard. They are saved in checkpoints."""

    def __init__(self, layers: Layers, key_range: KeyRange) -> None:
        self._layers = layers
        self._key_range = key_range
        self.meters: Sequence[Meter] = ()
        self.version = 0, 0
        """The number of recoveries, and the revision of the quotas from which the meters were derived."""
        self._by_prefix = PrefixMap[Meter](())
        self._is_changed = False

    def load(self, records: Mapping[bytes, bytes]) -> None:
        record = decoded(Meters, records.get(_NAME, b""))
        self.version = record.recoveries, record.revision

        # A child shard loads its parent's record. It starts at 0, because the parent keeps counting the moved bytes.
        is_own = record.group == self._key_range.group
        self._use(
            Meter(
                saved.prefix,
                saved.id,
                size_bytes=saved.size_bytes if is_own else 0,
                next_key=saved.next_key if saved.HasField("next_key") else None,
            )
            for saved in record.meters
        )

    def changed(self) -> Mapping[bytes, bytes | None]:
        if not self._is_changed:
            return {}
        self._is_changed = False

        recoveries, revision = self.version
        record = Meters(recoveries=recoveries, revision=revision, group=self._key_range.group)
        for meter in self.meters:
            record.meters.add(prefix=meter.prefix, id=meter.id, size_bytes=meter.size_bytes, next_key=meter.next_key)
        return {_NAME: record.SerializeToString()}

    def bounds_of(self, prefix: bytes, start: bytes = b"") -> list[Bounds]:
        """Return the ranges of this shard, from `start` on, that count toward the quota of a prefix."""
        start = max(start, self._key_range.start)
        end = self._key_range.end or None
        ranges = (prefix_within(counted, start, end) for counted in counted_prefixes(prefix))
        return [bounds for bounds in ranges if bounds]

    def end_entry(self, revision_before: int, metering: Metering | None) -> Steps[None]:
        """Count the changes of the entry that is being applied, and then execute its `metering`."""
        if self.meters:
            # A written row adds its size, and a replaced or deleted one subtracts it.
            yield from in_parts(self._layers.written, _CHANGES_PER_STEP, partial(self._count, 1))
            yield from in_parts(self._layers.ended_after(revision_before), _CHANGES_PER_STEP, partial(self._count, -1))
        if metering is not None:
            self._is_changed = True
            if metering.HasField("meters"):
                self._replace(metering.meters)
            else:
                yield from self._measure()

    def _use(self, meters: Iterable[Meter]) -> None:
        """Make these the shard's meters. Of several with the same prefix, the last one is kept."""
        self.meters = tuple({meter.prefix: meter for meter in meters}.values())
        self._by_prefix = PrefixMap(
            (prefix, meter) for meter in self.meters for prefix in counted_prefixes(meter.prefix)
        )

    def _replace(self, wanted: Meters) -> None:
        """Adopt a list of meters unless it is outdated. Existing meters keep their sizes, except after a recovery."""
        version = wanted.recoveries, wanted.revision
        if version < self.version:
            return

        recoveries, _ = self.version
        kept: dict[tuple[bytes, int], Meter] = {}
        if wanted.recoveries == recoveries:
            kept = {(meter.prefix, meter.id): meter for meter in self.meters}

        self._use(kept.get((quota.prefix, quota.id), Meter(quota.prefix, quota.id)) for quota in wanted.meters)
        self.version = version

    def _count(self, sign: int, rows: Sequence[Row | PastFields]) -> None:
        """Add the sizes of rows to the meters that cover them, or subtract them if `sign` is -1."""
        covering = self._by_prefix.covering
        counted = []
        for row in rows:
            meters = covering(row[KEY])
            if meters and row[KEY] != ORDER_KEY:
                counted.append((row[KEY], row[VALUE], meters))

        # A large delete has not read its values, so their sizes come from the store.
        stored_sizes = self._layers.base.value_sizes([key for key, value, _ in counted if value is STORED])
        for key, value, meters in counted:
            size = sign * (len(key) + (stored_sizes[key] if value is STORED else len(value)))
            for meter in meters:
                if meter.next_key is None or key < meter.next_key:
                    meter.size_bytes += size
                    self._is_changed = True

    def _measure(self) -> Steps[None]:
        """Extend the unfinished meters over their next keys, up to `STEP_KEYS` in total."""
        keys_left = STEP_KEYS
        for meter in self.meters:
            if meter.next_key is not None and keys_left > 0:
                # One further key shows where the next entry continues.
                keys = yield from self._first_keys(meter.prefix, meter.next_key, keys_left + 1)
                measured = keys[:keys_left]
                meter.next_key = keys[keys_left] if len(keys) > keys_left else None
                meter.size_bytes += sum(map(len, measured)) + self._layers.value_bytes(measured)
                keys_left -= len(measured) + PREFIX_COST_KEYS

    def _first_keys(self, prefix: bytes, start: bytes, count: int) -> Steps[list[bytes]]:
        """Return the shard's first `count` keys that count toward a quota and are not below `start`."""
        keys: list[bytes] = []
        for bounds in self.bounds_of(prefix, start):
            walk = Walk(bounds, keys=count)
            while walk.rest is not None and len(keys) < count:
                yield
                walk.expect(count - len(keys))
                keys += [row.key for row in walk.read(self._layers, ScanBudget(count))]
        return keys[:count]
