"""The Cluster service. `status/node_status.py` builds its reports, and `cluster/admin.py` executes its commands."""

from __future__ import annotations

from typing import Any, TypeVar

from ostraka.transport import (
    ADD_NODE,
    CONFIGURE_PLACEMENT,
    DRAIN_NODE,
    MOVE_REPLICA,
    REMOVE_NODES,
    REPLACE_NODE,
    Method,
)
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.cluster_pb2_grpc import ClusterServicer
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.grpc.context import Context, abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.calls.call import current_caller
from ostraka_server.calls.conditions import Condition
from ostraka_server.cluster.etcd_pin import EtcdPin
from ostraka_server.cluster.node_changes import ChangeRequest
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.peers.founding import Founding
from ostraka_server.status.node_status import NodeStatus
from ostraka_server.status.serving import Serving

Response = TypeVar(
    "Response",
    pb.InitResponse,
    pb.TransferLeaderResponse,
    pb.SplitResponse,
    pb.FinishUpgradeResponse,
    pb.ChangeResponse,
    pb.EtcdStatusResponse,
)

TRANSFER_TIMEOUT_S = 5.0
FINISH_TIMEOUT_S = SPLIT_TIMEOUT_S = CHANGE_TIMEOUT_S = 10.0


class ClusterService(ClusterServicer):
    """Implements `ostraka.v1.Cluster`, the gRPC service for status, leader transfers, splits, upgrades and membership.

    Any node serves these RPCs. Only Init, Status and Members work before the cluster is formed. A removed node serves
    only Status, which describes the node itself, and Members and Shards, which SDKs need to find the other nodes.
    """

    def __init__(self, status: NodeStatus, gateway: Gateway, founding: Founding) -> None:
        self._status = status
        self._gateway = gateway
        self._founding = founding
        self.etcd: EtcdPin | None = None
        """Set while the node serves."""

    async def Init(self, request: pb.InitRequest, context: Any) -> pb.InitResponse:
        return await self._respond(context, await self._founding.init(timeout_s(context, CHANGE_TIMEOUT_S)))

    async def Status(self, request: pb.StatusRequest, context: Any) -> pb.StatusResponse:
        report = self._status.report(with_samples=request.samples)
        if current_caller().recheck() is not None:  # A node without a policy responds to anybody, but reveals no keys.
            report.ClearField("transactions")
            report.ClearField("locks")
        return report

    async def Members(self, request: pb.MembersRequest, context: Any) -> pb.MembersResponse:
        if not (members := self._status.members):  # A client would replace its list of nodes with an empty one.
            await abort(context, (self._gateway.rejection or errors.not_ready("the node directory")).error)
        return pb.MembersResponse(header=self._status.header, members=members)

    async def Shards(self, request: pb.ShardsRequest, context: Any) -> pb.ShardsResponse:
        await self._serving(context)
        return self._status.shards()

    async def TransferLeader(self, request: pb.TransferLeaderRequest, context: Any) -> pb.TransferLeaderResponse:
        admin = (await self._member(context)).control.admin
        result = await admin.transfer_leader(request, timeout_s(context, TRANSFER_TIMEOUT_S))
        return await self._respond(context, result)

    async def Split(self, request: pb.SplitRequest, context: Any) -> pb.SplitResponse:
        admin = (await self._member(context)).control.admin
        return await self._respond(context, await admin.split(request, timeout_s(context, SPLIT_TIMEOUT_S)))

    async def FinishUpgrade(self, request: pb.FinishUpgradeRequest, context: Any) -> pb.FinishUpgradeResponse:
        admin = (await self._member(context)).control.admin
        result = await admin.finish_upgrade(request.without, timeout_s(context, FINISH_TIMEOUT_S))
        return await self._respond(context, result)

    async def Nodes(self, request: pb.NodesRequest, context: Any) -> pb.NodesResponse:
        await self._member(context)
        if not self._status.knows_other_nodes:
            why = f"node {self._status.name} has only just started: try again, or use another node"
            await abort(context, Condition.LOADING.reply(why).error)
        return self._status.nodes()

    async def AddNode(self, request: pb.AddNodeRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(ADD_NODE, request, context)

    async def ReplaceNode(self, request: pb.ReplaceNodeRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(REPLACE_NODE, request, context)

    async def RemoveNodes(self, request: pb.RemoveNodesRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(REMOVE_NODES, request, context)

    async def DrainNode(self, request: pb.DrainNodeRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(DRAIN_NODE, request, context)

    async def MoveReplica(self, request: pb.MoveReplicaRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(MOVE_REPLICA, request, context)

    async def ConfigurePlacement(self, request: pb.ConfigurePlacementRequest, context: Any) -> pb.ChangeResponse:
        return await self._change_nodes(CONFIGURE_PLACEMENT, request, context)

    async def EnableEtcd(self, request: pb.EnableEtcdRequest, context: Any) -> pb.EtcdStatusResponse:
        etcd = await self.running_etcd(context)
        return await self._respond(context, await etcd.enable(request, timeout_s(context, CHANGE_TIMEOUT_S)))

    async def EtcdStatus(self, request: pb.EtcdStatusRequest, context: Any) -> pb.EtcdStatusResponse:
        return await self._respond(context, (await self.running_etcd(context)).status())

    async def running_etcd(self, context: Context) -> EtcdPin:
        """Return the component that enables etcd's API, or reject the RPC if the node is starting or stopping."""
        await self._member(context)
        if self.etcd is None:
            await abort(context, errors.shutting_down(self._status.name).error)
        return self.etcd

    async def _change_nodes(
        self, method: Method[pb.ChangeResponse], request: ChangeRequest, context: Context
    ) -> pb.ChangeResponse:
        admin = (await self._member(context)).control.admin
        result = await admin.change_nodes(method, request, timeout_s(context, CHANGE_TIMEOUT_S))
        return await self._respond(context, result)

    async def _member(self, context: Context) -> Serving:
        """Like `_serving`, but also reject the RPC if this node was removed, so that the client uses another node."""
        if self._status.is_removed:
            why = f"node {self._status.name} was removed from the cluster: send the request to another node"
            await abort(context, Condition.SHUTTING_DOWN.reply(why).error)
        return await self._serving(context)

    async def _serving(self, context: Context) -> Serving:
        """Return the node's components that exist only after startup, or reject the RPC if it is still starting."""
        serving = self._status.serving()
        if serving is None:
            await abort(
                context,
                (self._gateway.rejection or errors.not_ready("all initial nodes to confirm the membership")).error,
            )
        return serving

    async def _respond(self, context: Context, result: Response | Reply) -> Response:
        if isinstance(result, Reply):
            await abort(context, result.error)
        if not result.HasField("header"):  # The response to a forwarded request keeps the leader's header.
            result.header.CopyFrom(self._status.header)
        return result
