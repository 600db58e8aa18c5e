"""Compares one key range of a group on all its replicas, at one revision.

Replicas return either a *row hash* or a *row sum* of the range. A sum is cheaper, but can only show agreement.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from ostraka._protocol import row_hash
from ostraka._protocol.transfer_size import TransferSize, batch_target_s
from ostraka._util.clock import Clock
from ostraka.v1.check_pb2 import HashRangeRequest, HashRangeResponse
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.values import ReplicaId, RowSum
from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.row_check import Verdicts, majority_value
from ostraka_server.services.consistency.hashing import KEYS_MAX, unavailable
from ostraka_server.services.consistency.remote import Nodes
from ostraka_server.services.hosting.hosted_group import HostedGroup

RANGE_KEYS = 4000
"""The approximate number of keys in one comparison. A walk over distant replicas uses longer ranges."""

SUMMED_RANGE_FACTOR = 10
"""A range that is compared by row sums instead of row hashes is this many times longer, for about the same work."""

SHRINK_FACTOR = 8
"""If compaction overtakes a comparison, it is repeated with a range that is this many times shorter."""

HASH_TIMEOUT_S = 3.0
"""The time in which a replica must catch up and return a hash."""

HASH_TIMEOUT_MAX_S = 12.0
"""The limit of `ReplicaWalk.extend_timeout`. It covers four syncs of the slowest disk that does not count as hung."""

_SKIPPED = unavailable("the replica has returned no hash for an earlier range").reply


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing the range [start, end). An `end` of b"" means unbounded."""

    start: bytes
    end: bytes
    more: bool
    """Whether the requested range continues after `end`."""
    keys: int
    cost: int
    """The work of each replica, as a number of keys with short values."""
    voters: Collection[str]
    verdicts: Verdicts
    failures: Mapping[str, Reply]
    """The error of each replica that has returned no hash."""

    @property
    def is_complete(self) -> bool:
        """Whether every voter has returned a hash."""
        return self.failures.keys().isdisjoint(self.voters)


class _Hash(NamedTuple):
    """The row hash and the number of keys that a replica has in a range."""

    rows: RowSum
    is_unconfirmed: bool


class _SumsInconclusive(Exception):
    """The row sums of a range do not show that its replicas agree."""


def judge(
    hashes: Mapping[str, object], voters: Collection[str], outvoted: Collection[str], copies: Collection[str] = ()
) -> Verdicts:
    """Compare the hashes of one range by node.

    `outvoted` names the replicas that are known to have diverged, and `copies` those that are unconfirmed copies.
    In the result, `differing` maps a node to True if a majority has outvoted it, and to False if it is only disputed.
    """
    agreed = majority_value(hashes, voters, copies)
    if agreed is not None:
        agreeing = {node for node in hashes if hashes[node] == agreed}
        contradicted = [node for node in hashes if node not in agreeing]
        return Verdicts(agreeing, differing=dict.fromkeys(contradicted, True))

    # Without a majority, known divergence explains some differences. If the other replicas differ too, all of those
    # are disputed.
    unexplained = {node: value for node, value in hashes.items() if node not in outvoted}
    disputed = list(unexplained) if len(set(unexplained.values())) > 1 else []
    return Verdicts(agreeing=set(), differing=dict.fromkeys(disputed, False))


class Comparer:
    """Runs comparisons for the groups of this node, and records their results in each group's `RowCheck`."""

    def __init__(self, nodes: Nodes, clock: Clock, round_trip_to: Callable[[str], float | None]) -> None:
        self._nodes = nodes
        self._clock = clock
        self._round_trip_to = round_trip_to

    def network_time_s(self, voters: Collection[str]) -> float:
        """Return the time that a comparison can spend on the network. It asks one voter, and then the others."""
        return 2 * max((self._round_trip_to(node) or 0.0 for node in voters), default=0.0)

    def walk(self, hosted: HostedGroup, is_needed: Callable[[], object], *, by_checksums: bool = False) -> ReplicaWalk:
        """Compare all rows of a group, range by range, for as long as `is_needed` returns true."""
        return ReplicaWalk(self, hosted, is_needed, self._clock, by_checksums=by_checksums)

    async def compare(
        self,
        hosted: HostedGroup,
        start: bytes,
        end: bytes = b"",
        skipped: Collection[str] = (),
        *,
        by_checksums: bool = False,
        limit: int = 0,
        timeout_s: float = HASH_TIMEOUT_S,
    ) -> Comparison | Reply:
        """Compare a prefix of a range on all nodes except `skipped`. Return an error if no voter has hashed it.

        With `by_checksums`, the replicas read no values, and they hash only a range whose row sums differ.
        `limit` replaces `RANGE_KEYS`, and `timeout_s` applies to each hash.
        """
        limit = limit or RANGE_KEYS
        request = HashRangeRequest(shard=hosted.group.id, start=start, end=end, limit=limit)
        request.by_checksums = by_checksums
        request.by_sums = by_checksums and len(hosted.check.nodes) > 1
        # With many differences, each long range would be summed only to hash its beginning.
        if request.by_sums and not hosted.check.rows.mismatches:
            request.limit = min(SUMMED_RANGE_FACTOR * limit, KEYS_MAX)

        while True:
            try:
                result = await self._compare(hosted, request, skipped, timeout_s)
            except _SumsInconclusive:  # The beginning of the range is hashed instead.
                request.by_sums = False
                request.limit = min(limit, request.limit)
                continue

            failures = [result] if isinstance(result, Reply) else result.failures.values()
            was_compacted = any(failure.error.detail.reason == Reason.COMPACTED for failure in failures)
            if request.limit == 1 or not was_compacted:
                return result
            request.limit = max(1, request.limit // SHRINK_FACTOR)

    async def _compare(
        self, hosted: HostedGroup, request: HashRangeRequest, skipped: Collection[str], timeout_s: float
    ) -> Comparison | Reply:
        """Make one attempt, and record its verdicts. Raises _SumsInconclusive without recording anything."""
        group = hosted.group
        check = hosted.check
        machine = group.machine
        epoch = group.replica.configuration.epoch
        voters = dict(group.voters)
        replicas = _replicas_by_node(group)
        failures = dict.fromkeys(skipped, _SKIPPED)

        # The first voter that responds chooses the revision and the end of the range.
        for first_node in _voters_by_preference(hosted):
            if first_node in skipped:
                continue
            first = await as_reply(self._hash_page(first_node, replicas[first_node], epoch, request, timeout_s))
            if not isinstance(first, Reply):
                break
            failures[first_node] = first
        else:  # No voter has returned a hash.
            return next(iter(failures.values()))

        # All other replicas hash the same range at the same revision.
        first_rows = RowSum(first.keys, row_hash.decode(first.hash))
        hashes = {first_node: _Hash(first_rows, first.unconfirmed_copy)}
        others = sorted(replicas.keys() - failures.keys() - {first_node})
        hashing = (self._hash_same_range(request.shard, other, replicas[other], first, timeout_s) for other in others)
        results = await asyncio.gather(*map(as_reply, hashing))
        for other, result in zip(others, results, strict=True):
            if isinstance(result, Reply):
                failures[other] = result
            else:
                hashes[other] = result

        # A finding about a state that a snapshot has replaced would cause another rebuild.
        if group.machine is not machine and check.node in hashes:
            del hashes[check.node]
            failures[check.node] = unavailable("the replica was rebuilt during the comparison").reply

        # A sum verifies no checksum, so it says nothing about a replica unless there is a second one.
        rows = {node: hashed.rows for node, hashed in hashes.items()}
        shows_agreement = len(rows) >= 2 and len(set(rows.values())) == 1
        if request.by_sums and not shows_agreement:
            raise _SumsInconclusive

        copies = [node for node, hashed in hashes.items() if hashed.is_unconfirmed]
        verdicts = judge(rows, voters.values(), check.outvoted, copies)
        check.rows.record(first.start, first.end, first.slot, verdicts)
        check.update_group()

        return Comparison(
            start=first.start,
            end=first.end,
            more=first.more,
            keys=first.keys,
            cost=_cost_of(request, first),
            voters=set(voters.values()),
            verdicts=verdicts,
            failures=failures,
        )

    async def _hash_same_range(
        self, shard: int, node: str, replica: ReplicaId, first: HashRangeResponse, timeout_s: float
    ) -> _Hash:
        """Return another replica's hash and number of keys for exactly the range and the revision of `first`."""
        request = HashRangeRequest(shard=shard, start=first.start, end=first.end, by_checksums=first.by_checksums)
        request.by_sums = first.by_sums
        request.revision = first.revision
        request.min_slot = first.slot

        total = 0
        keys = 0
        while True:
            page = await self._hash_page(node, replica, first.epoch, request, timeout_s)
            if page.start != request.start or not (page.more or page.end == first.end):
                raise unavailable("the shard was split during the comparison")
            total = row_hash.combine(total, row_hash.decode(page.hash))
            keys += page.keys
            if not page.more:
                return _Hash(RowSum(keys, total), page.unconfirmed_copy)
            request.start = page.end

    async def _hash_page(
        self, node: str, replica: ReplicaId, epoch: int, request: HashRangeRequest, timeout_s: float
    ) -> HashRangeResponse:
        """Request one page from a node. Raises RequestFailed unless it is from the expected replica and epoch."""
        request.node = node
        page = await self._nodes.hash(request, timeout_s)
        if page.replica != replica:
            raise unavailable(f"another node is running under the name {node}")
        if page.epoch != epoch:
            raise unavailable("the voters changed during the comparison")
        return page


def _cost_of(request: HashRangeRequest, response: HashRangeResponse) -> int:
    """Return the work that a response has taken, in the unit of `Comparison.cost`."""
    # Large values can use up the limit with few keys, so a range that was cut short is charged in full.
    keys = request.limit if response.more else response.keys
    return ceil(keys / SUMMED_RANGE_FACTOR) if request.by_sums else keys


def _voters_by_preference(hosted: HostedGroup) -> list[str]:
    """Return the nodes of the voters, with the outvoted ones last. The leader is the most recent, so it comes first."""
    group = hosted.group
    outvoted = hosted.check.outvoted
    return sorted(group.voters.values(), key=lambda node: (node in outvoted, node != group.leader_node, node))


def _replicas_by_node(group: Group) -> dict[str, ReplicaId]:
    """Return the replica that is expected on each node: every voter, and the learners that can be reached."""
    known = (group.replica.id, *group.replica.peers)
    nodes = {replica: group.names[replica] for replica in known if replica in group.names}
    nodes.update(group.voters)
    return {node: replica for replica, node in nodes.items()}


class ReplicaWalk:
    """An async iterator over the comparisons of a group's ranges. It repeats a range until `advance` is called."""

    def __init__(
        self,
        comparer: Comparer,
        hosted: HostedGroup,
        is_needed: Callable[[], object],
        clock: Clock,
        *,
        by_checksums: bool,
    ) -> None:
        self._comparer = comparer
        self._hosted = hosted
        self._is_needed = is_needed
        self._by_checksums = by_checksums
        self._clock = clock
        self._range_size = TransferSize(RANGE_KEYS, KEYS_MAX)
        self._duration_s = 0.0
        """How long the last comparison has taken."""
        self._timeout_s = HASH_TIMEOUT_S
        self._start = b""
        self._skipped: Collection[str] = ()
        """The nodes that the next comparison leaves out."""
        self.is_complete = False
        """Whether the walk has passed the group's last key."""
        hosted.check.rows.compared_keys = 0

    def __aiter__(self) -> ReplicaWalk:
        return self

    async def __anext__(self) -> Comparison | Reply:
        if self.is_complete or not self._is_needed():
            raise StopAsyncIteration
        shard_end = self._hosted.group.machine.key_range.end
        if shard_end and self._start >= shard_end:
            self.is_complete = True  # A split has taken the remaining keys.
            raise StopAsyncIteration

        skipped = self._skipped
        self._skipped = ()
        began = self._clock.now()
        result = await self._comparer.compare(
            self._hosted,
            self._start,
            b"",
            skipped,
            by_checksums=self._by_checksums,
            limit=int(self._range_size.size),
            timeout_s=self._timeout_s,
        )
        self._duration_s = self._clock.now() - began
        return result

    def extend_timeout(self) -> None:
        """Give the replicas more time from now on. Under steady writes, one with a slow disk lags by several syncs."""
        self._timeout_s = min(2 * self._timeout_s, HASH_TIMEOUT_MAX_S)

    def adapt(self, result: Comparison) -> None:
        """Size the next range so that the round trip does not limit the walk. A move waits for such a walk."""
        target_s = batch_target_s(self._comparer.network_time_s(result.voters))
        self._range_size.record(result.cost, self._duration_s, target_s)

    def advance(self, result: Comparison) -> None:
        """Move past a range. Replicas that failed in it would delay the walk, and are skipped until a range repeats."""
        self._start = result.end
        self._skipped = result.failures
        self.is_complete = not result.more
        if result.more:
            self._hosted.check.rows.compared_keys += result.keys
