"""etcd's alarms: those that follow from the state of the shard's replicas, and those that an operator has raised."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ostraka._shared.waiting import until
from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.access.guard import client_caller
from ostraka_server.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, member_id
from ostraka_server.api.etcd.members import Members
from ostraka_server.calls.errors import as_reply
from ostraka_server.cluster.etcd import SET_ALARM
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.status.node_status import NodeStatus
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse

ALARM: Final = "/etcdserverpb.Maintenance/Alarm"

NO_MEMBER: Final = 0

POLL_S: Final = 0.02

CONFIRM_S_MAX: Final = 2.0
"""The longest wait for other running nodes to report that they have applied a change."""


class AlarmService:
    """Implements `etcdserverpb.Maintenance/Alarm`, and rejects writes while a raised alarm is active."""

    def __init__(
        self, keyspace: Keyspace, members: Members, status: NodeStatus, board: NoticeBoard, admin: Dispatcher
    ) -> None:
        self._admin = admin
        self._keyspace = keyspace
        self._members = members
        self._status = status
        self._board = board
        self._raised: list[int] = []
        self._read_at: tuple[int, int] | None = None
        """The revision of the system group and the version of the node directory from which `_raised` was read."""

    async def alarm(self, request: etcd.AlarmRequest, rpc: EtcdRpc) -> etcd.AlarmResponse:
        """List the alarms, or raise or clear one and return it. Only an admin or etcd's root may make changes."""
        if request.action == etcd.AlarmRequest.GET:
            alarms = [each for each in self._active() if request.alarm in (etcd.NONE, each.alarm)]
        elif request.action not in (etcd.AlarmRequest.ACTIVATE, etcd.AlarmRequest.DEACTIVATE):
            raise EtcdError(Status.INVALID_ARGUMENT, "unknown alarm action: use GET, ACTIVATE or DEACTIVATE")
        elif (caller := client_caller()) is not None and (rejection := caller.check_etcd_root(ALARM)) is not None:
            raise from_reply(rejection)
        else:
            change = self._activate if request.action == etcd.AlarmRequest.ACTIVATE else self._deactivate
            alarms = await change(etcd.AlarmMember(memberID=request.memberID, alarm=request.alarm), rpc)
        return etcd.AlarmResponse(header=self._members.header(), alarms=alarms)

    def descriptions(self) -> list[str]:
        """Describe each alarm for the `errors` of a status."""
        return [f"memberID:{each.memberID} alarm:{etcd.AlarmType.Name(each.alarm)}" for each in self._active()]

    def affecting_this_node(self) -> list[str]:
        """Name the raised alarms and those observed on this node. Another node's disk or replica does not affect it."""
        try:
            own = [each.alarm for each in self._observed() if each.memberID == self._keyspace.member_id]
        except EtcdError:  # This node does not know the shard yet.
            return []
        return [etcd.AlarmType.Name(each) for each in (*own, *(etcd.NOSPACE for _ in self._raised_members()))]

    def needing_space(self, run: Callable[[Any, EtcdRpc], Any]) -> Callable[[Any, EtcdRpc], Any]:
        """Wrap a unary method that stores data, so that it fails while a raised alarm is active."""

        def checked(request: Any, rpc: EtcdRpc) -> Any:
            if self._raised_members() and _may_put(request):
                raise Known.NO_SPACE.error()
            return run(request, rpc)

        return checked

    async def _activate(self, alarm: etcd.AlarmMember, rpc: EtcdRpc) -> list[etcd.AlarmMember]:
        if alarm.alarm != etcd.NOSPACE:
            why = "only a NOSPACE alarm can be raised: to look for corruption, run `ostraka check`"
            raise EtcdError(Status.UNIMPLEMENTED, why)
        if alarm.memberID != NO_MEMBER and self._members.with_id(alarm.memberID) is None:
            raise Known.MEMBER_NOT_FOUND.error()
        await self._store(SetAlarmRequest(member=alarm.memberID, active=True), rpc)
        return [alarm]

    async def _deactivate(self, alarm: etcd.AlarmMember, rpc: EtcdRpc) -> list[etcd.AlarmMember]:
        if alarm.alarm == etcd.NOSPACE and alarm.memberID in self._raised_members():
            await self._store(SetAlarmRequest(member=alarm.memberID), rpc)
            return [alarm]
        if alarm in self._observed():
            why = "this alarm ends once the disk has space or the replica is repaired: see `ostraka status`"
            raise EtcdError(Status.FAILED_PRECONDITION, why)
        return []

    async def _store(self, request: SetAlarmRequest, rpc: EtcdRpc) -> None:
        """Store a change, and wait until this node and, for a limited time, all other running nodes have applied it."""
        clock = self._keyspace.clock
        deadline = self._keyspace.deadline(rpc)
        slot = (await self._keyspace.retry(partial(self._send, request), rpc, idempotent=True)).slot
        system = self._status.groups[SYSTEM_GROUP]
        if not await until(
            clock, lambda: not system.lost and system.machine.applied_slot >= slot, deadline, poll_s=POLL_S
        ):
            raise Known.TIMED_OUT.error()
        others = [node.id for node in self._members.nodes if node.id != self._status.roster.own.id]

        def is_applied() -> bool:
            notices = (self._board.of_replica(node, SYSTEM_GROUP) for node in others)
            return all(notice.applied_slot >= slot for notice in notices if notice)

        await until(clock, is_applied, clock.now() + min(CONFIRM_S_MAX, (deadline - clock.now()) / 2), poll_s=POLL_S)

    async def _send(self, request: SetAlarmRequest, timeout_s: float) -> SetAlarmResponse | Reply:
        return await as_reply(self._admin.call(SET_ALARM.path, request, timeout_s))

    def _active(self) -> list[etcd.AlarmMember]:
        raised = [etcd.AlarmMember(memberID=member, alarm=etcd.NOSPACE) for member in self._raised_members()]
        return raised + [each for each in self._observed() if each not in raised]

    def _raised_members(self) -> list[int]:
        """Return the member ids of the raised alarms. The alarm of a node ends when that node is removed."""
        serving = self._status.serving()
        if serving is not None and not (system := serving.replicas.groups[SYSTEM_GROUP]).lost:
            version = system.machine.revision, self._status.roster.directory.version
            if version != self._read_at:
                members = NO_MEMBER, *(member_id(node.name) for node in self._members.nodes)
                if (raised := serving.control.alarms.stored(members)) is not None:
                    self._raised = raised
                    self._read_at = version
        return self._raised

    def _observed(self) -> list[etcd.AlarmMember]:
        """Return the alarms that follow from the notices of the running nodes that have a replica of the shard."""
        replicas = self._members.replicas()
        found = []
        for node in self._members.nodes:
            if node.name in replicas and (notices := self._board.of_node(node.id)) is not None:
                if not notices.free_bytes:
                    found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.NOSPACE))
                if replicas[node.name].diverged:
                    found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.CORRUPT))
        return found


def _may_put(request: object) -> bool:
    """Return false only for a transaction without a put in any branch."""
    if not isinstance(request, etcd.TxnRequest):
        return True
    operations = (*request.success, *request.failure)
    return any(each.HasField("request_put") or _may_put(each.request_txn) for each in operations)
