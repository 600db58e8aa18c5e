"""etcd's alarms: those that follow from the state of the shard's replicas, and those that an operator has raised.

An *observed* alarm follows from the notices of a node with a replica of the shard: NOSPACE while its disk is below the
reserve, and CORRUPT while its replica has diverged. It ends with its cause, and cannot be cleared.

A *raised* alarm is a NOSPACE alarm that an admin has activated. It is a key in the system group (`cluster/etcd.py`).
While a node's replica has such a key, the node rejects the etcd requests that store data, but no native ones.
It is not ordered with concurrent writes, because that would add state to the shard for a feature that is rarely used.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ostraka._util.waiting import until
from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, member_id
from ostraka_server.api.etcd.members import Members
from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.access.guard import client_caller
from ostraka_server.services.cluster.etcd import SET_ALARM
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse

ALARM: Final = "/etcdserverpb.Maintenance/Alarm"

NO_MEMBER: Final = 0
"""The member id of a raised alarm that names no node."""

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
        self._raised_version: tuple[int, int] | None = None
        """The revision of the system group and the version of the node directory from which `_raised` was read."""

    async def alarm(self, request: etcd.AlarmRequest, rpc: EtcdRpc) -> etcd.AlarmResponse:
        """List the alarms, or raise or clear one and return it. Only an admin or etcd's root may make changes."""
        if request.action == etcd.AlarmRequest.GET:
            alarms = [active for active in self._active() if request.alarm in (etcd.NONE, active.alarm)]
        else:
            alarms = await self._change(request, rpc)
        return etcd.AlarmResponse(header=self._members.header(), alarms=alarms)

    def descriptions(self) -> list[str]:
        """Describe each alarm for the `errors` of a status."""
        return [f"memberID:{alarm.memberID} alarm:{etcd.AlarmType.Name(alarm.alarm)}" for alarm in self._active()]

    def affecting_this_node(self) -> list[str]:
        """Return the types of the raised alarms and of this node's observed alarms.

        Other nodes' observed alarms must not fail this node's probes, or a load balancer would remove working nodes.
        """
        try:
            own = [alarm.alarm for alarm in self._observed() if alarm.memberID == self._keyspace.member_id]
        except EtcdError:  # This node does not know the shard yet.
            return []
        raised = [etcd.NOSPACE] * len(self._raised_members())
        return [etcd.AlarmType.Name(kind) for kind in own + raised]

    def needing_space(self, run: Callable[[Any, EtcdRpc], Any]) -> Callable[[Any, EtcdRpc], Any]:
        """Wrap a unary method that stores data, so that it fails while a raised alarm is active."""

        def checked(request: Any, rpc: EtcdRpc) -> Any:
            if self._raised_members() and _may_put(request):
                raise Known.NO_SPACE.error()
            return run(request, rpc)

        return checked

    async def _change(self, request: etcd.AlarmRequest, rpc: EtcdRpc) -> list[etcd.AlarmMember]:
        if request.action not in (etcd.AlarmRequest.ACTIVATE, etcd.AlarmRequest.DEACTIVATE):
            raise EtcdError(Status.INVALID_ARGUMENT, "unknown alarm action: use GET, ACTIVATE or DEACTIVATE")
        caller = client_caller()
        rejection = None if caller is None else caller.check_etcd_root(ALARM)
        if rejection is not None:
            raise from_reply(rejection)

        alarm = etcd.AlarmMember(memberID=request.memberID, alarm=request.alarm)
        if request.action == etcd.AlarmRequest.ACTIVATE:
            return await self._activate(alarm, rpc)
        return await self._deactivate(alarm, rpc)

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
        stored = await self._keyspace.retry(partial(self._send, request), rpc, idempotent=True)
        system = self._status.groups[SYSTEM_GROUP]

        def is_applied_here() -> bool:
            return system.has_state and system.machine.applied_slot >= stored.slot

        if not await until(clock, is_applied_here, deadline, poll_s=POLL_S):
            raise Known.TIMED_OUT.error()

        others = [node.id for node in self._members.nodes if node.id != self._status.roster.own.id]

        def is_applied_elsewhere() -> bool:
            notices = (self._board.of_replica(node, SYSTEM_GROUP) for node in others)
            return all(notice.applied_slot >= stored.slot for notice in notices if notice)

        # The change has succeeded, so a slow node must not use up the client's deadline.
        wait_s = min(CONFIRM_S_MAX, (deadline - clock.now()) / 2)
        await until(clock, is_applied_elsewhere, clock.now() + wait_s, poll_s=POLL_S)

    async def _send(self, request: SetAlarmRequest, timeout_s: float) -> SetAlarmResponse | Reply:
        return await as_reply(self._admin.call(SET_ALARM.path, request, timeout_s))

    def _active(self) -> list[etcd.AlarmMember]:
        raised = [etcd.AlarmMember(memberID=member, alarm=etcd.NOSPACE) for member in self._raised_members()]
        return raised + [alarm for alarm in self._observed() if alarm not in raised]

    def _raised_members(self) -> list[int]:
        """Return the member ids of the raised alarms, or the last known ones if the system group cannot be read.

        The alarm of a node ends when that node is removed.
        """
        serving = self._status.serving()
        if serving is None:
            return self._raised
        system = serving.replicas.groups[SYSTEM_GROUP]
        if not system.has_state:
            return self._raised

        # Every write calls this, so the store is read only after a change.
        version = system.machine.revision, self._status.roster.directory.version
        if version != self._raised_version:
            members = NO_MEMBER, *(member_id(node.name) for node in self._members.nodes)
            raised = serving.control.alarms.stored(members)
            if raised is not None:
                self._raised = raised
                self._raised_version = version
        return self._raised

    def _observed(self) -> list[etcd.AlarmMember]:
        """Return the alarms that follow from the notices of the running nodes that have a replica of the shard."""
        replicas = self._members.replicas()
        found = []
        for node in self._members.nodes:
            notices = self._board.of_node(node.id) if node.name in replicas else None
            if notices is None:
                continue
            if not notices.free_bytes:  # A node reports only the space above its reserve.
                found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.NOSPACE))
            if replicas[node.name].diverged:
                found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.CORRUPT))
        return found


def _may_put(request: object) -> bool:
    """Return whether a request may store data. Of those checked here, only a transaction without a put cannot."""
    if not isinstance(request, etcd.TxnRequest):
        return True
    operations = (*request.success, *request.failure)
    return any(operation.HasField("request_put") or _may_put(operation.request_txn) for operation in operations)
