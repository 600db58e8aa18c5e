"""Decides whether a shard that exceeds a threshold is split. This module does no I/O and reads no clock.

A split cannot be undone, so each rule here prevents splits that would use up shards without helping.

1. The size threshold follows the data. The data of a shard *needs* its size divided by the threshold, and at least one
   shard. Data below 25 % of the threshold needs none. If the cluster has 1.5 times the shards that it needs, and two
   more, the threshold is multiplied by the cube of that ratio. Data that moves through the key space therefore stops
   causing splits, at a number of shards that depends only on its size. Empty shards that `split_at` or etcd's API has
   created do not count. A shard of unknown size needs one, and the size of a shard on other nodes comes from their
   notices and includes its history. Both errors favor the configured threshold.
2. A split by load needs a key that keeps dividing the requests. While a shard is busy, its leader samples about 128
   keys per check (`shard/request_sample.py`). The keys of one sample are the candidates. A candidate is eliminated if a
   later sample has less than 20 % on one side of it. After 30 s, the most even survivor is the key. If none survives,
   the search starts again. A key that is chosen afterwards would not do, because appended keys also have a median.
3. Splits slow down as shards run out. From 16 shards on, a node waits after each split that it sees in its routing
   table, and after its own start. The pause doubles with every 8 shards. Thresholds cause no split from 112 shards on.
   Both are checked again just before the proposal. Nodes do not coordinate, so each can add one split that the others
   have not seen yet. Configured boundaries and requests are exempt.

The rules do not predict the load. Requests that stay spread over one prefix for minutes and then move to the next cause
splits, which only `pace` limits.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from ostraka._util.phrases import duration, exact_size
from ostraka_server.base.config import Split
from ostraka_server.routing.gateway.routing import SHARDS_MAX

AUTOMATIC_SHARDS_MAX: Final = SHARDS_MAX - 16
"""The number of shards at which the thresholds cause no more splits. The rest is reserved for the operator."""

WARNING_SHARDS: Final = SHARDS_MAX * 3 // 4
"""The number of shards from which the nodes warn that shards are running out."""

PACED_SHARDS: Final = 16
"""The number of shards from which automatic splits are at least 1 s apart."""

DOUBLING_SHARDS: Final = 8
"""The pause between automatic splits doubles with this many further shards."""

EMPTY_SHARE: Final = 0.25
"""A shard below this share of `split.above_bytes` is nearly empty. A split leaves both halves at twice this size."""

SURPLUS_RATIO: Final = 1.5
"""The size threshold rises only if the shards exceed those that the data needs by this factor."""

SURPLUS_SHARDS: Final = 2
"""The size threshold rises only if the shards also exceed those that the data needs by this number."""

DIVIDED_S: Final = 30.0
"""How long a key must divide the requests before a shard is split there."""

DIVIDED_SHARE: Final = 0.2
"""A key divides the requests if each side has at least this share of them."""

SAMPLE_KEYS: Final = 128
"""The number of sampled requests from which the shares are computed. Their standard error is then below 5 %."""


class ClusterState(NamedTuple):
    """The state of all shards, as one node sees it."""

    sizes: Sequence[int | None]
    """The size of each shard, or None if it is unknown or the shard cannot be split."""
    boundaries: int = 0
    """The number of boundaries that the configuration or etcd's API requires."""
    unchanged_s: float = 0.0
    """The time since the last split of any shard."""


class ShardState(NamedTuple):
    """The size and the load of a shard, as its leader measures them."""

    size_bytes: int = 0
    """The size of the current data, or 0 while it includes the data of another shard."""
    operations_per_s: float = 0.0
    dividing_key: bytes | None = None
    """A key that has divided the requests for `DIVIDED_S`."""
    is_pinned: bool = False


class SplitNow(NamedTuple):
    """The decision to split a shard."""

    at: bytes | None
    """The first key of the new shard, or None for the middle key."""
    why: str
    is_paced: bool = True
    """Whether `pace` applies. It does not apply to the boundaries that the operator has configured."""


class Postponed(NamedTuple):
    """The decision not to split a shard although it exceeds a threshold."""

    why: str
    needs_operator: bool = False
    """Whether the reason is logged as a warning, because the obstacle may be permanent."""


def is_large(settings: Split, shard: ShardState) -> bool:
    """Return whether a shard exceeds `split.above_bytes`."""
    return 0 < settings.above_bytes < shard.size_bytes


def is_busy(settings: Split, shard: ShardState) -> bool:
    """Return whether a shard exceeds `split.above_operations`."""
    return 0 < settings.above_operations < shard.operations_per_s


def decide(settings: Split, shard: ShardState, cluster: ClusterState) -> SplitNow | Postponed:
    """Decide about a shard that is large or busy."""
    if shard.is_pinned:
        return Postponed("it is pinned for etcd's API, whose keys must stay in one shard", needs_operator=True)
    if len(cluster.sizes) >= AUTOMATIC_SHARDS_MAX:
        return _no_shards_left(len(cluster.sizes))

    decision = _by_thresholds(settings, shard, cluster)
    if isinstance(decision, Postponed):
        return decision
    pause = pace(len(cluster.sizes), cluster.unchanged_s)
    return decision if pause is None else pause


def _by_thresholds(settings: Split, shard: ShardState, cluster: ClusterState) -> SplitNow | Postponed:
    reasons = []
    if is_busy(settings, shard):
        if shard.dividing_key is not None:
            return SplitNow(shard.dividing_key, "it exceeds split.above_operations")
        reasons.append(
            f"no key has yet divided the requests for {DIVIDED_S:.0f} s, and a split does not help if one key is hot "
            "or keys are written in order"
        )

    if is_large(settings, shard):
        threshold = size_threshold(settings.above_bytes, cluster)
        if shard.size_bytes > threshold:
            return SplitNow(None, "it exceeds split.above_bytes")
        reasons.append(
            f"the cluster has many more shards than its data needs, so the size threshold has risen from "
            f"{exact_size(settings.above_bytes)} to {threshold / 2**20:,.1f} MiB"
        )
    return Postponed("; ".join(reasons))


def size_threshold(above_bytes: int, cluster: ClusterState) -> float:
    """Return the size above which a shard is split. It exceeds `above_bytes` while many shards are nearly empty."""
    filled = [size for size in cluster.sizes if size is None or size >= EMPTY_SHARE * above_bytes]
    needs = [1.0 if size is None else max(1.0, size / above_bytes) for size in filled]
    needed = max(1.0, sum(needs))

    # The operator has asked for the configured shards, so it is no sign of waste that they are empty.
    empty = max(0, len(cluster.sizes) - len(filled) - cluster.boundaries)
    shards = len(filled) + empty
    if shards < max(SURPLUS_RATIO * needed, SURPLUS_SHARDS + needed):
        return above_bytes
    return above_bytes * (shards / needed) ** 3


def pace(shards: int, unchanged_s: float) -> Postponed | None:
    """Return why a cluster with this many shards allows no automatic split now, or None if it allows one."""
    if shards >= AUTOMATIC_SHARDS_MAX:
        return _no_shards_left(shards)
    if shards < PACED_SHARDS:
        return None

    pause_s = round(2 ** ((shards - PACED_SHARDS) / DOUBLING_SHARDS))
    if unchanged_s >= pause_s:
        return None
    return Postponed(
        f"the cluster has {shards} of at most {SHARDS_MAX} shards, so automatic splits are {duration(pause_s)} apart"
    )


def _no_shards_left(shards: int) -> Postponed:
    return Postponed(
        f"the cluster has {shards} of at most {SHARDS_MAX} shards, and automatic splits stop at "
        f"{AUTOMATIC_SHARDS_MAX}: use `ostraka split` for the shards that need it most",
        needs_operator=True,
    )


def likely_unit(above_bytes: int) -> str | None:
    """Return the unit that was probably omitted from `split.above_bytes`, or None if the value is plausible."""
    if not 0 < above_bytes < 1 << 20:
        return None

    # The unit is chosen so that the result is a plausible size of a shard, between 32 MiB and 64 GiB.
    if above_bytes < 32:
        return "GiB"
    return "MiB" if above_bytes < 1 << 16 else "KiB"


class LoadDivider:
    """Finds a key that keeps dividing the requests of a busy shard.

    The keys of one sample are the candidates, and each later sample eliminates those that do not divide it. If keys are
    written in order, the next sample lies entirely on one side of every candidate. A hot key has the same effect.
    """

    def __init__(self) -> None:
        self.key: bytes | None = None
        """The best candidate, once it has divided every sample for `DIVIDED_S`."""
        self._shares: dict[bytes, float] = {}
        """The smallest share of a sample that either side of each candidate has had."""
        self._since = 0.0
        self._sample: list[bytes] = []

    def observe(self, keys: Sequence[bytes], now: float) -> None:
        """Add the keys that were sampled since the last call."""
        self._sample += keys
        if len(self._sample) < SAMPLE_KEYS:
            return
        sample = sorted(self._sample)
        self._sample = []

        self._shares = _remaining(self._shares, sample)
        if not self._shares:
            self._shares = _remaining(dict.fromkeys(sample, 1.0), sample)
            self._since = now

        has_lasted = now - self._since >= DIVIDED_S
        self.key = max(self._shares, key=self._shares.__getitem__) if has_lasted else None


def _remaining(shares: Mapping[bytes, float], sample: Sequence[bytes]) -> dict[bytes, float]:
    """Return the candidates that also divide a sorted sample, with their updated shares."""
    remaining = {}
    for key, share in shares.items():
        before = bisect_left(sample, key) / len(sample)
        smallest = min(share, before, 1 - before)
        if smallest >= DIVIDED_SHARE:
            remaining[key] = smallest
    return remaining
