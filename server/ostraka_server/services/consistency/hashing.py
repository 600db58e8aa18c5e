"""Computes the row hash or the row sum of a key range on a replica of this node, in bounded steps."""

import asyncio
from collections.abc import Mapping

from ostraka._protocol import row_hash
from ostraka._util.clock import Clock
from ostraka.v1.check_pb2 import HashRangeRequest, HashRangeResponse
from ostraka_server.base.levels import MINIMUM
from ostraka_server.base.values import CHECKSUMS, Row, RowSum
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed, below_minimum_level
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.epochs import FIRST_EPOCH
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.rows import Rows
from ostraka_server.rules.machine.mvcc.walk import Walk
from ostraka_server.services.hosting.hosted_group import HostedGroup

KEYS_MAX = 100_000
"""The approximate number of keys that one request hashes at most. Its steps yield to other requests."""

STEP_PAUSE_S = 0.001
"""The pause after each step, in which the event loop runs no other step."""

POLL_S = 0.02
"""How often a request checks whether the replica has caught up."""

_NO_STATE = "the replica is verifying its store, or is waiting for a snapshot"


class RangeHasher:
    """Serves `HashRange` for the replicas of one node. Concurrent requests take turns, one step at a time."""

    def __init__(self, hosted: Mapping[int, HostedGroup], step_rows: int, clock: Clock) -> None:
        """Create the hasher. `hosted` is a live mapping by group number."""
        self._hosted = hosted
        self._step_rows = step_rows
        self._clock = clock
        self._step_lock = asyncio.Lock()

    async def hash(self, request: HashRangeRequest, timeout_s: float) -> HashRangeResponse:
        """Hash a prefix of the requested range. The response has no header. Raises RequestFailed."""
        deadline = self._clock.now() + timeout_s
        hosted = self._hosted.get(request.shard)
        if hosted is None:
            raise unavailable(f"the node has no replica of {shard_name(request.shard)}")
        await self._catch_up(hosted, request, deadline)
        if hosted.group.machine.level < MINIMUM:
            raise RequestFailed(below_minimum_level())
        try:
            return await self._hash(hosted, request, deadline)
        except DamagedStore as damage:
            hosted.group.applier.report_damage(damage)
            raise unavailable(_NO_STATE) from None

    async def _catch_up(self, hosted: HostedGroup, request: HashRangeRequest, deadline: float) -> None:
        """Wait until the replica's state is as recent as the request demands."""
        group = hosted.group
        began = self._clock.now()
        reads = group.read_index.pending
        while group.has_state:
            slot = group.machine.applied_slot
            needs_read_index = request.linearizable and reads.as_of(slot) < began
            if slot >= request.min_slot and not needs_read_index:
                return
            if needs_read_index and not group.serves_reads:
                raise unavailable("the replica is a learner, which serves no linearizable reads")
            if self._clock.now() + POLL_S >= deadline:
                raise unavailable("the replica has not caught up with a leader")
            if needs_read_index:
                reads.add_watches()  # This requests a read index without a call, as a watch does.
                hosted.wake()
            await self._clock.sleep(POLL_S)
        raise unavailable(_NO_STATE)

    async def _hash(self, hosted: HostedGroup, request: HashRangeRequest, deadline: float) -> HashRangeResponse:
        group = hosted.group
        machine = group.machine
        key_range = machine.key_range.range
        start, end = _clip(request, key_range, group.shard)

        response = HashRangeResponse(
            start=start,
            end=start,
            more=True,
            revision=request.revision or machine.revision,
            slot=machine.applied_slot,
            replica=group.replica.id,
            epoch=FIRST_EPOCH if machine.configuration is None else machine.configuration.epoch,
            unconfirmed_copy=hosted.evidence.is_unconfirmed,
            by_checksums=request.by_checksums,
            by_sums=request.by_sums,
        )

        total = 0
        keys_left = min(request.limit or KEYS_MAX, KEYS_MAX)
        halfway_at = (self._clock.now() + deadline) / 2
        reads_values = not (request.by_checksums or request.by_sums)
        walk = Walk((start, end or None), values=True if reads_values else CHECKSUMS, keys=self._step_rows)
        step = _sum_step if request.by_sums else _hash_step
        while response.more:
            async with self._step_lock:
                if not group.has_state or group.machine is not machine or machine.key_range.range != key_range:
                    raise unavailable("the replica was split, moved or rebuilt during the request")
                view = machine.rows_at(response.revision)
                if isinstance(view, Rejected):
                    raise RequestFailed(errors.rejected(view))

                # A request that has used up its limit without passing a key continues with ordinary steps.
                part, cost = step(walk, view, self._step_rows, keys_left or self._step_rows)
                total = row_hash.combine(total, part.total)
                keys_left = max(0, keys_left - cost)
                response.keys += part.keys
                response.end = walk.rest[0] if walk.rest else end
                response.more = walk.rest is not None
                await self._clock.sleep(STEP_PAUSE_S)

            # The response must arrive in time, but it must also make progress.
            has_used_half_time = self._clock.now() >= halfway_at
            if response.end != start and (not keys_left or has_used_half_time):
                break
        response.hash = row_hash.encode(total)
        return response


def _clip(request: HashRangeRequest, key_range: tuple[bytes, bytes], shard: int) -> tuple[bytes, bytes]:
    """Return the part of the requested range that is in the shard. An empty end is unbounded. Raises RequestFailed."""
    shard_start, shard_end = key_range
    start = max(request.start, shard_start)
    end = min((bound for bound in (request.end, shard_end) if bound), default=b"")
    if end and start >= end:
        raise RequestFailed(errors.invalid(f"the range has no keys of {shard_name(shard)}: see `ostraka shards`"))
    return start, end


def _hash_step(walk: Walk, view: Rows, step_rows: int, keys_max: int) -> tuple[RowSum, int]:
    """Hash about `step_rows` rows, or fewer if they are expensive to find. This bypasses the row cache.

    Also return how much of `keys_max` the step has used.
    """
    step_rows = min(step_rows, keys_max)
    budget = ScanBudget(step_rows - 1)
    rows = list[Row]()
    while walk.rest is not None and not budget.is_spent:
        rows += walk.read(view, budget)
    return RowSum(len(rows), row_hash.hash_rows(rows)), step_rows


def _sum_step(walk: Walk, view: Rows, step_rows: int, keys_max: int) -> tuple[RowSum, int]:
    """Like `_hash_step`, but compute the row sum, which covers several times as many keys in the same time."""
    budget = ScanBudget(step_rows // 3)  # The walk charges for a count, which is about 3 times as fast.
    total = RowSum()
    while walk.rest is not None and not budget.is_spent and total.keys < keys_max:
        walk.expect(keys_max - total.keys)
        total = total.plus(walk.sum(view, budget))

    keys = max(0, total.keys)  # A damaged index can make the count negative.
    return total._replace(keys=keys), keys


def shard_name(shard: int) -> str:
    """Return the name of a shard or of the system group, for use in messages."""
    return f"shard {shard}" if shard else "the system group"


def unavailable(why: str) -> RequestFailed:
    """Build the error for a replica that cannot be hashed or compared now. A later attempt may succeed."""
    return RequestFailed(Condition.NOT_COMPARABLE.reply(why))
