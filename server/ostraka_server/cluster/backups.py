"""Executes the RPCs of the Backup service: describes the cluster, records backups, and reads this node's replicas.

Each method returns the response to its RPC, or a `Reply` that holds the error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, TypeVar

from ostraka.clock import Clock, WallClock
from ostraka.transport import DESCRIBE_CLUSTER, RECORD_BACKUP
from ostraka.v1 import backup_pb2 as pb
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import GetRequest, PutRequest, RangeRequest
from ostraka_server.calls import errors
from ostraka_server.calls.backup_responses import description_of, fill_exported_leases
from ostraka_server.calls.conditions import Condition
from ostraka_server.cluster import system_group
from ostraka_server.cluster.admin import TIMEOUT_FRACTION, Admin
from ostraka_server.commands.bounds import FROM_KEY_ON, after_prefix
from ostraka_server.commands.result_codec import fill_rows
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.table import RANGE
from ostraka_server.config import Config
from ostraka_server.disk.store import DamagedStore
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.levels import Level
from ostraka_server.machine import Machine, read
from ostraka_server.membership.directory import LINEAGE_SHIFT
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.group import Group

SETTINGS_PREFIX: Final = b"settings/"
"""The prefix of the system group's keys that a backup copies and a restore writes."""

LAST_BACKUP_KEY: Final = b"last backup"
"""The system group's key with the Unix time of the last backup, in milliseconds as 8 big-endian bytes."""

PAGE_ROWS: Final = 2000
"""The maximum number of keys or settings in one response."""

Response = TypeVar("Response")


def last_backup_s(system: Group) -> float | None:
    """Return the Unix time of the last backup, 0 if there was none, or None if this replica has no usable store."""
    try:
        row = None if system.lost else system.applier.get(LAST_BACKUP_KEY)
    except DamagedStore:  # The group has noticed the damage, and requests a snapshot.
        return None
    if row is None:
        return None if system.lost else 0
    return int.from_bytes(row.value) / 1000


class Backups:
    """The node's side of making a backup, apart from the commands that a shard's leader serves."""

    def __init__(
        self, config: Config, groups: Mapping[int, Group], admin: Admin, roster: Roster, clock: Clock, wall: WallClock
    ) -> None:
        """Create the handler of the Backup service. `groups` is a live mapping of this node's replicas."""
        self._config = config
        self._groups = groups
        self._admin = admin
        self._roster = roster
        self._clock = clock
        self._wall = wall

    async def describe(
        self, request: pb.DescribeClusterRequest, timeout_s: float
    ) -> pb.DescribeClusterResponse | Reply:
        """Describe the cluster at the system group's leader, after it has confirmed that its state is current."""
        if not self._groups[SYSTEM_GROUP].leads:
            return await self._admin.forward(DESCRIBE_CLUSTER, SYSTEM_GROUP, request, timeout_s)
        if (error := await self._execute(Command(get=GetRequest(key=LAST_BACKUP_KEY)), timeout_s)) is not None:
            return error
        return self._read(SYSTEM_GROUP, lambda machine: self._description(machine, request.after))

    async def record(self, request: pb.RecordBackupRequest, timeout_s: float) -> pb.RecordBackupResponse | Reply:
        """Store the time of a completed backup in the system group."""
        if not self._groups[SYSTEM_GROUP].leads:
            return await self._admin.forward(RECORD_BACKUP, SYSTEM_GROUP, request, timeout_s)
        now_ms = self._wall.unix_ms()
        put = PutRequest(key=LAST_BACKUP_KEY, value=min(request.unix_ms or now_ms, now_ms).to_bytes(8))
        return await self._execute(Command(put=put), timeout_s) or pb.RecordBackupResponse()

    def describe_node(self, request: pb.DescribeClusterRequest) -> pb.DescribeClusterResponse | Reply:
        """Describe the cluster as this node knows it, together with the replicas that it can read."""
        response = self._read(SYSTEM_GROUP, lambda machine: self._description(machine, request.after))
        if not isinstance(response, Reply):
            usable = (group for _, group in sorted(self._groups.items()) if group.id != SYSTEM_GROUP and not group.lost)
            response.replicas.extend(description_of(group.machine) for group in usable)
        return response

    def read_replica(self, request: pb.ReadReplicaRequest) -> pb.ReadReplicaResponse | Reply:
        """Return a page of a local replica's keys."""
        page = _page(request.start or b"\0", request.end or FROM_KEY_ON)

        def read_page(machine: Machine) -> pb.ReadReplicaResponse | Reply:
            rows = RANGE.check(page) or machine.key_range.check(RANGE, page) or machine.rows_at(request.revision)
            if isinstance(rows, Rejected):
                return errors.rejected(rows)
            found = read(rows, page, self._config.limits.range_response_bytes_max)
            response = pb.ReadReplicaResponse(more=found.more)
            fill_rows(response.kvs, found.rows)
            return response

        return self._read_shard(request.shard, read_page)

    def read_replica_leases(self, request: pb.ReadReplicaLeasesRequest) -> pb.ExportLeasesResponse | Reply:
        """Return a page of a local replica's leases, with the remaining times as of its last applied entry."""

        def read_page(machine: Machine) -> pb.ExportLeasesResponse:
            response = pb.ExportLeasesResponse()
            fill_exported_leases(response, machine, request.after, machine.lessor.leases.time_ms)
            return response

        return self._read_shard(request.shard, read_page)

    def _description(self, system: Machine, after: bytes) -> pb.DescribeClusterResponse:
        end = after_prefix(SETTINGS_PREFIX)
        assert end is not None, "the prefix does not consist of 0xff bytes"
        page = _page(min(max(SETTINGS_PREFIX, after + b"\0"), end), end)
        found = read(system.rows, page, self._config.limits.range_response_bytes_max)
        response = pb.DescribeClusterResponse(
            name=self._config.cluster,
            unix_ms=self._wall.unix_ms(),
            recoveries=self._roster.directory.version >> LINEAGE_SHIFT,
            more=found.more,
        )
        response.header.revision = system.revision
        fill_rows(response.settings, found.rows)
        return response

    def _read_shard(self, shard: int, read_state: Callable[[Machine], Response | Reply]) -> Response | Reply:
        if shard == SYSTEM_GROUP or shard not in self._groups:  # A data shard has the same number as its group.
            return Condition.NO_SUCH_SHARD.reply(
                f"node {self._config.node} has no replica of shard {shard}: if it has moved, start the backup again"
            )
        return self._read(shard, read_state)

    def _read(self, number: int, read_state: Callable[[Machine], Response | Reply]) -> Response | Reply:
        """Read the state of a local replica, or return an error if its store is not usable."""
        group = self._groups[number]
        try:
            if not group.lost:
                return read_state(group.machine)
        except DamagedStore as damage:
            group.applier.report_damage(damage)
        return Condition.LOADING.reply(
            f"node {self._config.node} has no usable store of group {number}: use another node"
        )

    async def _execute(self, command: Command, timeout_s: float) -> Reply | None:
        """Execute a command in the system group, which this node leads. Return an error or None."""
        system, deadline = self._groups[SYSTEM_GROUP], self._clock.now() + TIMEOUT_FRACTION * timeout_s
        if system.machine.level < Level.BACKUPS:
            return self._admin.too_low("a backup", Level.BACKUPS)
        reply = await system_group.execute(system, command, deadline)
        return reply if reply.HasField("error") else None


def _page(start: bytes, end: bytes) -> RangeRequest:
    return RangeRequest(key=start, range_end=end, limit=PAGE_ROWS, without_count=True)
