"""etcd's alarms, which report full disks and diverged replicas of the shard that holds etcd's keys."""

from __future__ import annotations

from ostraka.errors import Status
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import Rpc, member_id
from ostraka_server.api.etcd.members import Members
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.wire import etcd_pb2 as etcd


class AlarmService:
    """Implements `etcdserverpb.Maintenance/Alarm`."""

    def __init__(self, members: Members, board: NoticeBoard) -> None:
        self._members = members
        self._board = board

    async def alarm(self, request: etcd.AlarmRequest, rpc: Rpc) -> etcd.AlarmResponse:
        """List the alarms of one type, or of all types."""
        if request.action != etcd.AlarmRequest.GET:
            raise EtcdError(Status.UNIMPLEMENTED, "alarms follow the state of the nodes: see `ostraka status`")
        alarms = (each for each in self._observed() if request.alarm in (etcd.NONE, each.alarm))
        return etcd.AlarmResponse(header=self._members.header(), alarms=alarms)

    def descriptions(self) -> list[str]:
        """Describe each alarm for the `errors` of a status."""
        return [f"memberID:{each.memberID} alarm:{etcd.AlarmType.Name(each.alarm)}" for each in self._observed()]

    def _observed(self) -> list[etcd.AlarmMember]:
        """Return the alarms that follow from the notices of the running nodes that have a replica of the shard."""
        replicas, found = self._members.replicas(), []
        for node in self._members.nodes:
            if node.name in replicas and (notices := self._board.of_node(node.id)) is not None:
                if not notices.free_bytes:
                    found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.NOSPACE))
                if replicas[node.name].diverged:
                    found.append(etcd.AlarmMember(memberID=member_id(node.name), alarm=etcd.CORRUPT))
        return found
