"""Splits the shards that this node leads: on request, at the configured keys, and when they are too large or too busy.

`split_policy.py` decides about automatic splits, and `split_tasks.py` prepares a split.
`hosting/child_shards.py` creates the new shard's replica on each node once the split is applied.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from ostraka._protocol.etcd_prefix import is_inside
from ostraka._util.clock import Clock, interruptible
from ostraka._util.waiting import until, within
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config import Config
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.routing import SHARDS_MAX, SYSTEM_GROUP, RoutingTable
from ostraka_server.rules.commands.bounds import after_prefix
from ostraka_server.rules.machine import KeyRange
from ostraka_server.services.cluster import split_policy
from ostraka_server.services.cluster.split_policy import ClusterState, LoadDivider, Postponed, ShardState, SplitNow
from ostraka_server.services.cluster.split_tasks import POLL_S, SplitTasks
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.split_preparation import SplitPreparation

CHECK_INTERVAL_S = 2.0
"""How often a leader checks whether one of its shards must be split."""

NUMBER_WAIT_S = 1.0
"""How long a split waits for the new shard's number. The system group normally reserves it within milliseconds."""

IN_PROGRESS = "the split is in progress"
"""The result of `Splitter.waits_for` while nothing prevents an automatic split."""

log = logging.getLogger("ostraka.group")


@dataclass(slots=True)
class _LedShard:
    """The state of the automatic splits of one shard. It ends with the leadership or the key range."""

    key_range: tuple[bytes, bytes]
    divider: LoadDivider = field(default_factory=LoadDivider)
    waits_for: str = ""
    """The reason why the shard is not split although it should be, or empty."""
    failure: str = ""
    """The error of the last attempt. It remains the reason while the attempt is repeated."""
    logged: str = ""
    """The last reason that was logged as a warning, so that it is not logged at every check."""


class _DueSplit(NamedTuple):
    hosted: HostedGroup
    decision: SplitNow


class Splitter:
    """Decides when to split a shard, and proposes the split.

    Requested splits (`split`) and automatic ones (`_split_automatically`) take the same steps:

    1. `SplitTasks.prepared` prepares the split, which can take minutes, and provides the key at which to split.
    2. `_reserved_number` waits for the number that the system group has reserved for the new shard.
    3. `_propose` checks the conditions again, proposes the split, and waits until it is applied.
    4. `_await_leader` waits until the new shard has a leader.
    """

    def __init__(
        self,
        config: Config,
        hosted: Mapping[int, HostedGroup],
        table: RoutingTable,
        preparation: SplitPreparation,
        next_number: Callable[[int], int],
        clock: Clock,
        etcd_prefix: Callable[[], bytes | None] = lambda: None,
        reported_sizes: Callable[[], Mapping[int, int]] = dict,
        can_flush: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the splitter.

        `next_number` returns the number that is reserved for a group's next child shard, or 0 if there is none.
        `etcd_prefix` returns the prefix of etcd's API, which no split may divide, or None.
        `reported_sizes` returns the size of each group's store according to the notices of all nodes.
        `can_flush` returns whether this node's disk lets a flush finish.
        """
        self._config = config
        self._hosted = hosted
        self._table = table
        self._tasks = SplitTasks(preparation, self._check, clock)
        self._next_number = next_number
        self._clock = clock
        self._etcd_prefix = etcd_prefix
        self._reported_sizes = reported_sizes
        self._can_flush = can_flush
        self.listeners: list[Callable[[int, int, str, float], object]] = []
        """Called after each automatic split with the parent shard, the new shard, the reason, and the duration."""
        self._led: dict[int, _LedShard] = {}
        self._splitting: set[int] = set()
        """The groups whose automatic split is in progress."""
        self._has_split = asyncio.Event()
        """Set after an automatic split, so that both halves are checked without waiting for the next interval."""
        self._shard_count = len(table.layout.shards)
        """The number of shards when this node last looked."""
        self._changed_at = clock.now()
        """The time at which this node last noticed or proposed a split."""

    async def split(self, group: int, at: bytes | None, deadline: float) -> bytes:
        """Split a group that this node leads at the key `at`, or at its middle key if `at` is None.

        Return the first key of the new shard once that shard has a leader. Raises RequestFailed.
        """
        hosted = self._hosted.get(group)
        if hosted is None:  # The shard has just moved to other nodes.
            raise RequestFailed(errors.no_leader(group))
        if at is not None and _begins_with(hosted.group.machine.key_range, at):
            return at
        if hosted.group.machine.key_range.is_pinned:
            raise RequestFailed(errors.pinned(group))

        was_proposed = False
        async with interruptible(self._clock, deadline), self._tasks.prepared(hosted, at) as key:
            new_shard = await self._reserved_number(group)
            was_proposed = True  # This is set first, because the deadline may interrupt the wait for the proposal.
            await self._propose(hosted, new_shard, key)
            await self._await_leader(new_shard)
            return key

        # The deadline has interrupted the block.
        raise RequestFailed(errors.deadline(surely_not_done=False) if was_proposed else self._timeout_error(group, at))

    def waits_for(self, group: int) -> str:
        """Return why a shard that this node leads is not split although the configuration calls for it, or ""."""
        led = self._led.get(group)
        return "" if led is None else led.waits_for

    def _timeout_error(self, group: int, at: bytes | None) -> Reply:
        """Build the error for a request that timed out before its proposal. It says whether to repeat the request."""
        task = self._tasks.running(group)
        if task is None:
            return errors.deadline(surely_not_done=True)
        if not self._can_flush():  # Every preparation ends with a flush.
            return errors.split_cannot_flush(self._config.node)
        return errors.still_preparing_split(task.key if task.serves(at) else b"")

    async def run(self) -> None:
        """Prepare splits and start the automatic ones, until cancelled. This also updates every replica's request rate.

        Each split is a task without a deadline, so a slow one delays neither the other shards nor the measurements.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._tasks.run())
            while True:
                self._has_split.clear()
                self._track_shard_count()
                self._update_led_shards()
                for hosted, decision in self._plan_splits():
                    self._splitting.add(hosted.group.id)
                    tasks.create_task(self._split_automatically(hosted, self._led[hosted.group.id], decision))
                await within(self._clock, self._clock.now() + CHECK_INTERVAL_S, self._has_split.wait())

    # Automatic splits

    def _plan_splits(self) -> list[_DueSplit]:
        """Return the splits to start, and record for each led shard what its split waits for."""
        due = []
        for number, led in self._led.items():
            if number in self._splitting:
                continue
            hosted = self._hosted[number]
            match self._decide(hosted, led):
                case SplitNow() as decision:
                    led.waits_for = led.failure or IN_PROGRESS
                    due.append(_DueSplit(hosted, decision))
                case Postponed() as postponed:
                    self._postpone(number, led, postponed)
                case None:
                    led.waits_for = ""
                    led.failure = ""

        # `split_policy.pace` may allow only the first split that is proposed, so the largest shard starts first.
        return sorted(due, key=lambda split: split.hosted.present_bytes, reverse=True)

    def _update_led_shards(self) -> None:
        """Measure every replica, and keep a `_LedShard` for each shard that this node leads with the same keys."""
        before = self._led
        self._led = {}
        for number, hosted in self._hosted.items():
            group = hosted.group
            hosted.load.measure()
            if number == SYSTEM_GROUP or not group.replica.serving or not group.has_state:
                group.requests.stop()
                continue

            key_range = group.machine.key_range.range
            led = before.get(number)
            if led is None or led.key_range != key_range:
                led = _LedShard(key_range)
                group.requests.stop()
            self._led[number] = led
            self._sample_requests(hosted, led)

    def _sample_requests(self, hosted: HostedGroup, led: _LedShard) -> None:
        """Sample the requests of a shard for as long as it is busy."""
        group = hosted.group
        shard = ShardState(operations_per_s=_operations_per_s(hosted))
        if split_policy.is_busy(self._config.split, shard) and not group.machine.key_range.is_pinned:
            keys = [key for key in group.requests.take() if group.machine.key_range.has(key)]
            led.divider.observe(keys, self._clock.now())
            # This interval yields one full sample by the next check.
            group.requests.interval = max(1.0, shard.operations_per_s * CHECK_INTERVAL_S / split_policy.SAMPLE_KEYS)
        elif group.requests.interval:  # The shard was being sampled, and is no longer busy.
            led.divider = LoadDivider()
            group.requests.stop()

    def _decide(self, hosted: HostedGroup, led: _LedShard) -> SplitNow | Postponed | None:
        """Decide whether to split a shard now or later. Return None if the configuration calls for no split."""
        settings = self._config.split
        key_range = hosted.group.machine.key_range
        boundaries = [key for key in self._boundaries() if key_range.has(key) and not _begins_with(key_range, key)]
        own_bytes = _own_bytes(hosted) if settings.above_bytes else None
        shard = ShardState(
            size_bytes=0 if own_bytes is None else own_bytes,
            operations_per_s=_operations_per_s(hosted),
            dividing_key=led.divider.key,
            is_pinned=key_range.is_pinned,
        )
        if not (boundaries or split_policy.is_large(settings, shard) or split_policy.is_busy(settings, shard)):
            return None

        if boundaries:  # The middle boundary goes first, so that both halves can then be split in parallel.
            return SplitNow(boundaries[len(boundaries) // 2], "it contains a configured boundary", is_paced=False)
        return split_policy.decide(settings, shard, self._cluster_state())

    def _cluster_state(self) -> ClusterState:
        """Collect the sizes of all shards. The size of a shard without a local replica includes its history."""
        reported = self._reported_sizes()
        prefix = self._etcd_prefix()
        sizes: list[int | None] = []
        for shard in self._table.layout.shards:
            if shard.start == prefix:
                sizes.append(None)  # The shard of etcd's API cannot be split.
            elif (hosted := self._hosted.get(shard.group)) is not None:
                sizes.append(_own_bytes(hosted))
            else:
                sizes.append(reported.get(shard.group) or None)  # A replica without a store reports 0.
        return ClusterState(sizes, boundaries=len(self._boundaries()), unchanged_s=self._clock.now() - self._changed_at)

    def _track_shard_count(self) -> None:
        """Record the time if the number of shards has changed. The pause between automatic splits counts from it."""
        shards = len(self._table.layout.shards)
        if shards != self._shard_count:
            self._shard_count = shards
            self._changed_at = self._clock.now()

    def _postpone(self, group: int, led: _LedShard, postponed: Postponed) -> None:
        led.waits_for = postponed.why
        if postponed.needs_operator and led.logged != postponed.why:
            led.logged = postponed.why
            log.warning("cannot split shard", extra=fields(group=group, why=postponed.why))

    async def _split_automatically(self, hosted: HostedGroup, led: _LedShard, decision: SplitNow) -> None:
        group = hosted.group
        began = self._clock.now()
        try:
            async with self._tasks.prepared(hosted, decision.at) as key:
                if group.machine.key_range.range != led.key_range:  # An operator's split came first.
                    return
                new_shard = await self._reserved_number(group.id)

                # Other shards may have been split meanwhile. Nothing awaits between this check and the proposal.
                self._track_shard_count()
                postponed = split_policy.pace(self._shard_count, self._clock.now() - self._changed_at)
                if decision.is_paced and postponed is not None:
                    self._postpone(group.id, led, postponed)
                    return
                await self._propose(hosted, new_shard, key)

            led.waits_for = ""
            for listener in self.listeners:
                listener(group.id, new_shard, decision.why, self._clock.now() - began)
            await self._await_leader(new_shard, self._clock.now() + CHECK_INTERVAL_S)
            self._has_split.set()
        except RequestFailed as failed:
            if group.machine.key_range.range == led.key_range:  # Otherwise the shard has been split after all.
                led.failure = failed.reply.error.message
                self._postpone(group.id, led, Postponed(led.failure, needs_operator=True))
        finally:
            self._splitting.discard(group.id)

    def _boundaries(self) -> Sequence[bytes]:
        """Return the keys at which shards must start. A recovery may have lost a split at an end of etcd's prefix."""
        prefix = self._etcd_prefix()
        if prefix is None:
            return self._config.split_at
        # The prefix needs a shard of its own, so both of its ends are boundaries, and no key between them is.
        keys = {*self._config.split_at, prefix, after_prefix(prefix) or b""}
        return sorted(key for key in keys if key and not is_inside(key, prefix))

    # The steps of a split

    async def _reserved_number(self, group: int) -> int:
        """Return the number of the group's next child shard. Raises RequestFailed."""
        deadline = self._clock.now() + NUMBER_WAIT_S
        if not await until(self._clock, lambda: self._next_number(group) > 0, deadline, poll_s=POLL_S):
            raise RequestFailed(errors.no_shard_number(group))
        return self._next_number(group)

    def _check(self, hosted: HostedGroup, at: bytes | None) -> None:
        """Raise RequestFailed if something prevents the split."""
        group = hosted.group
        if not group.has_state:
            raise RequestFailed(errors.no_leader(group.shard))
        if group.proposer.restriction is not None:
            raise RequestFailed(group.proposer.restriction.rejection)
        if at is not None and not group.machine.key_range.has(at):
            raise RequestFailed(errors.wrong_shard(f"shard {group.shard} no longer contains the key {at!r}: try again"))

        prefix = self._etcd_prefix()
        divides_prefix = at is not None and prefix is not None and is_inside(at, prefix)
        if group.machine.key_range.is_pinned or divides_prefix:
            raise RequestFailed(errors.pinned(group.shard))

        key_bytes_max = self._config.limits.key_bytes_max
        if at is not None and len(at) > key_bytes_max:
            raise RequestFailed(
                errors.too_large(f"the split key has {len(at)} bytes, but limits.key_bytes_max is {key_bytes_max}")
            )
        if len(self._table.layout.shards) >= SHARDS_MAX:
            raise RequestFailed(
                errors.too_large(
                    f"the cluster already has {SHARDS_MAX} shards, which is the fixed maximum (SHARDS_MAX)"
                )
            )

    async def _propose(self, hosted: HostedGroup, new_shard: int, at: bytes) -> None:
        """Propose a split that creates `new_shard`, and wait until it is applied. Raises RequestFailed."""
        group = hosted.group
        key_range = group.machine.key_range
        self._check(hosted, at)  # The preparation may have taken minutes.
        if not group.proposer.split(new_shard, at):
            raise RequestFailed(errors.no_leader(group.shard))
        self._changed_at = self._clock.now()
        log.info("splitting shard", extra=fields(group=group.id, new=new_shard))

        def is_settled() -> bool:
            is_applied = any(child.group == new_shard for child in key_range.children)
            return is_applied or not group.leads or key_range.is_pinned

        await until(self._clock, is_settled, poll_s=POLL_S)
        child = next((child for child in key_range.children if child.group == new_shard), None)
        if child is None and key_range.is_pinned:
            raise RequestFailed(errors.pinned(group.shard))
        if child is None:
            raise RequestFailed(errors.split_interrupted(group.shard))
        if child.start != at:  # An earlier request had timed out with its entry in flight, and has used the number.
            raise RequestFailed(
                errors.wrong_shard(f"shard {group.shard} was split at another key in the meantime: try again")
            )

    async def _await_leader(self, group: int, deadline: float = inf) -> None:
        await until(self._clock, lambda: self._table.leader_of(group) is not None, deadline, poll_s=POLL_S)


def _own_bytes(hosted: HostedGroup) -> int | None:
    """Return the size of a shard's current data, or None while its store is missing or has another shard's rows."""
    is_known = hosted.has_own_store and hosted.reclaimer.is_done and not hosted.reclaimer.has_foreign_keys
    return hosted.present_bytes if is_known else None


def _operations_per_s(hosted: HostedGroup) -> float:
    return hosted.load.writes_per_s + hosted.load.reads_per_s


def _begins_with(key_range: KeyRange, key: bytes) -> bool:
    """Return whether `key` is the first key of the range. The smallest valid key is a single zero byte."""
    return key == (key_range.start or b"\0")
