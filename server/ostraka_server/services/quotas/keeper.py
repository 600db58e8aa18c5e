"""Serves the RPCs for quotas, keeps the meters of the shards that this node leads up to date, and sets the gate.

A *meter* counts the size of one quota's prefix in one shard (`machine/usage.py`).
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from random import Random
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka.v1 import quota_pb2 as pb
from ostraka_server.base.values import Ballot
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.executor import LocalExecutor
from ostraka_server.routing.gateway.local import LocalReplicas
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.cluster.admin import TIMEOUT_FRACTION
from ostraka_server.services.quotas import stored
from ostraka_server.services.quotas.gate import Exceeded, Gate
from ostraka_server.services.quotas.ledger import QuotaLedger
from ostraka_server.wire.quota_pb2 import Metering, Meters
from ostraka_server.wire.replica_pb2 import Report

REFRESH_INTERVAL_S = 0.1
"""How often a node compares the usage with the quotas, if there are any."""

STEPS_PER_REFRESH = 2
"""The number of entries with which a node measures existing keys in that time, in all shards that it leads."""


class _Version(NamedTuple):
    """The version of the quotas, or of the meters that were derived from them. A later version is greater."""

    recoveries: int
    """A number that grows with each recovery."""
    revision: int
    """The revision of the row with the quotas, or 0 if there is none."""


class _ExceededInputs(NamedTuple):
    """Identifies the quotas and the usage from which the exceeded quotas were computed."""

    quotas_version: _Version
    ledger_changes: int


class _MeterInputs(NamedTuple):
    """Identifies a check of one shard's meters."""

    ballot: Ballot
    """A proposal may be lost when the leader changes, so a new ballot repeats the check."""
    quotas_version: _Version
    meters_version: _Version


class QuotaKeeper:
    """Keeps this node's view of the quotas and their usage, and enforces them in the shards that it leads."""

    def __init__(
        self,
        local: LocalReplicas,
        executor: LocalExecutor,
        roster: Roster,
        clock: Clock,
        random: Random,
    ) -> None:
        self.exceeded: list[Exceeded] = []
        """The quotas that have been reached, in the order of their prefixes."""
        self._local = local
        self._executor = executor
        self._roster = roster
        self._clock = clock
        self._random = random
        self._system = local.groups[SYSTEM_GROUP]
        self._store = SystemStore(self._system)
        self._limits: Mapping[bytes, stored.Limit] = {}
        self._version = _Version(recoveries=0, revision=0)
        self._ledger = QuotaLedger()
        self._exceeded_inputs: _ExceededInputs | None = None
        self._checked_meters: dict[int, _MeterInputs] = {}
        """For each shard, the inputs with which this node has last checked its list of meters."""
        self._measuring_turn = 0
        self._has_work = asyncio.Event()
        self._changing = asyncio.Lock()  # Concurrent changes would conflict, and each retry writes the whole list.

    # RPCs

    async def set(self, request: pb.SetQuotaRequest, timeout_s: float) -> pb.SetQuotaResponse:
        """Create or change a quota. Raises RequestFailed."""
        await self._change(request.prefix, request.limit_bytes, timeout_s)
        return pb.SetQuotaResponse()

    async def remove(self, request: pb.RemoveQuotaRequest, timeout_s: float) -> pb.RemoveQuotaResponse:
        """Remove a quota. Raises RequestFailed."""
        return pb.RemoveQuotaResponse(removed=await self._change(request.prefix, None, timeout_s))

    async def list_all(self, timeout_s: float) -> pb.ListQuotasResponse:
        """Return the current quotas. Raises RequestFailed."""
        # The linearizable read waits until the local replica is current. `_refresh` then takes the row from there.
        await self._store.read(stored.QUOTAS_KEY, self._clock.now() + TIMEOUT_FRACTION * timeout_s)
        self._refresh()
        return pb.ListQuotasResponse(quotas=self.describe())

    def describe(self) -> list[pb.Quota]:
        """Return the quotas and their usage, as far as this node knows them."""
        return self._ledger.describe(self._limits, self._version.recoveries, self._local.table.layout)

    async def _change(self, prefix: bytes, limit_bytes: int | None, timeout_s: float) -> bool:
        deadline = self._clock.now() + TIMEOUT_FRACTION * timeout_s
        async with self._changing:
            is_changed = await stored.change(self._store, prefix, limit_bytes, self._random, deadline)
        self._refresh()
        return is_changed

    # Reports

    def add_to(self, report: Report) -> None:
        """Add the meters of the shards that this node leads or that have no leader."""
        # Without quotas, `run` sets no timer. This refresh wakes it once another node has stored the first quota.
        self._refresh()
        if self._limits:
            leader_of = self._local.table.leader_of
            own = self._roster.own.name
            report.usage.extend(
                usage for group, usage in self._ledger.shards.items() if leader_of(group) in (own, None)
            )

    def receive(self, peer: NodeRecord, report: Report) -> None:
        """Use the meters in another node's report."""
        for usage in report.usage:
            self._ledger.add(usage)

    # Enforcing and measuring

    async def run(self) -> None:
        """Enforce the quotas until cancelled. Without quotas, this sets no timer."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            for group in self._led_shards():
                self._propose_meters(group)

            measuring = [group for group in self._led_shards() if _is_measuring(group)]
            if measuring:
                await self._measure_for_one_interval(measuring)
            else:
                await self._clock.sleep(REFRESH_INTERVAL_S)
            self._refresh()

    async def _measure_for_one_interval(self, groups: Sequence[Group]) -> None:
        """Let these shards take turns to measure their existing keys, one entry at a time."""
        for _ in range(STEPS_PER_REFRESH):
            self._measuring_turn += 1
            group = groups[self._measuring_turn % len(groups)]
            group.proposer.meter(Metering())  # Without a list of meters, the entry measures the next keys.
            await self._clock.sleep(REFRESH_INTERVAL_S / STEPS_PER_REFRESH)

    def _shards(self) -> Iterator[Group]:
        return (group for group in self._local.groups.values() if group.id != SYSTEM_GROUP and group.has_state)

    def _refresh(self) -> None:
        """Read the quotas and the meters of the local replicas, and update the gate."""
        self._load_limits()
        if not self._version.revision:  # No quota has ever been set.
            return

        recoveries = self._roster.directory.lineage
        self._version = _Version(recoveries, self._version.revision)
        self._collect_usage()
        self._update_gate()

    def _load_limits(self) -> None:
        """Decode the quotas in the local replica of the system group, if they have changed."""
        row = self._store.get(stored.QUOTAS_KEY)
        if row is None or row.mod_revision == self._version.revision:
            return
        self._limits = stored.decode(row.value)
        self._version = _Version(self._version.recoveries, row.mod_revision)

    def _collect_usage(self) -> None:
        """Wake `run` and add the meters of the local replicas to the ledger, if there are meters to maintain."""
        # After the last quota has been removed, the leaders must still remove its meters.
        if self._limits or any(group.leads and group.machine.usage.meters for group in self._shards()):
            self._has_work.set()
            for group in self._shards():
                self._ledger.add_replica(group.id, group.machine)

    def _update_gate(self) -> None:
        """Recompute `exceeded` and replace the gateway's check of writes, if the quotas or the usage have changed."""
        inputs = _ExceededInputs(self._version, self._ledger.changes)
        if inputs != self._exceeded_inputs:
            self._exceeded_inputs = inputs
            self.exceeded = self._find_exceeded()
            self._executor.enforce_quotas(Gate(self.exceeded).check if self.exceeded else None)

    def _find_exceeded(self) -> list[Exceeded]:
        sizes = self._ledger.sizes(self._version.recoveries)
        exceeded = []
        for prefix, limit in self._limits.items():
            used_bytes = max(0, sizes[limit.id])
            if used_bytes >= limit.limit_bytes:
                exceeded.append(Exceeded(prefix, limit.limit_bytes, used_bytes))
        return exceeded

    def _led_shards(self) -> list[Group]:
        return [group for group in self._shards() if group.replica.serving]

    def _propose_meters(self, group: Group) -> None:
        """Propose the meters that a shard should have, unless it has them or newer ones."""
        usage = group.machine.usage
        meters_version = _Version(*usage.version)
        inputs = _MeterInputs(group.replica.ballot, quotas_version=self._version, meters_version=meters_version)
        if self._checked_meters.get(group.id) == inputs or self._version < meters_version:
            return
        self._checked_meters[group.id] = inputs

        # After a split, a meter can hold a size although its prefix is now in another shard.
        nonempty_ids = {meter.id for meter in usage.meters if meter.size_bytes}
        wanted = {
            (prefix, limit.id)
            for prefix, limit in self._limits.items()
            if limit.id in nonempty_ids or usage.bounds_of(prefix)
        }
        existing = {(meter.prefix, meter.id) for meter in usage.meters}

        # A recovery may have lost a shard, so all meters restart.
        is_recovered = bool(usage.meters) and meters_version.recoveries != self._version.recoveries
        if is_recovered or wanted != existing:
            meters = Meters(recoveries=self._version.recoveries, revision=self._version.revision)
            for prefix, quota_id in sorted(wanted):
                meters.meters.add(prefix=prefix, id=quota_id)
            group.proposer.meter(Metering(meters=meters))


def _is_measuring(group: Group) -> bool:
    return any(meter.next_key is not None for meter in group.machine.usage.meters)
