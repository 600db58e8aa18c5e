"""An in-memory cluster whose nodes can be added, replaced and removed, one step at a time."""

from __future__ import annotations

from ostraka.transport import TransportError
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import ResponseHeader
from ostraka.v1.exchange_pb2 import Error
from tests.client.fake_cluster import FakeCluster, FakeNode

GROUPS = 2
REQUESTS = {"AddNode": pb.AddNodeRequest, "ReplaceNode": pb.ReplaceNodeRequest, "RemoveNodes": pb.RemoveNodesRequest}


class ChangingCluster(FakeCluster):
    """Records changes like a real cluster. Each `Nodes` call advances a change by one step, unless `is_blocked`."""

    def __init__(self, size: int = 3) -> None:
        super().__init__(size)
        self.report = pb.NodesResponse(version=1, groups=GROUPS, replication_factor=3)
        self.requests: list[pb.AddNodeRequest | pb.ReplaceNodeRequest | pb.RemoveNodesRequest] = []
        self.errors: list[Error] = []
        """The errors with which the next requests for a change fail."""
        self.is_blocked = False
        for node in self.nodes:
            self._list(node).copies = GROUPS

    def entry(self, name: str) -> pb.Node:
        return next(node for node in self.report.nodes if node.node == name)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        name = method.rpartition("/")[2]
        if name != "Nodes" and name not in REQUESTS:
            return await super().unary(address, method, request, timeout)
        header = ResponseHeader(cluster=self.id, node=self._at(address).name)
        if name == "Nodes":
            self.report.header.CopyFrom(header)
            response = self.report.SerializeToString()
            if not self.is_blocked:
                self._advance()
            return response
        self.requests.append(REQUESTS[name].FromString(request))  # type: ignore[attr-defined]
        if self.errors:
            raise TransportError(self.errors.pop(0))
        change = pb.ChangeResponse(header=header)
        if not self.requests[-1].dry_run:
            self._record(change)
        change.version = self.report.version
        return change.SerializeToString()

    def _record(self, change: pb.ChangeResponse) -> None:
        match self.requests[-1]:
            case pb.AddNodeRequest(node=new):
                joining, leaving = [new], []
            case pb.ReplaceNodeRequest(old_node=old, new_node=new):
                joining, leaving = [new], [old]
            case pb.RemoveNodesRequest(nodes=names):
                joining, leaving = [], list(names)
        for name in joining:
            self.nodes.append(FakeNode(self, name, f"a{name[1:]}:1"))
            change.joining.append(self._list(self.nodes[-1]).id)
        for name in leaving:
            self.entry(name).state = pb.Node.LEAVING
            change.leaving.append(self.entry(name).id)
            self.report.moves.add(shard=1, from_nodes=[name], to_nodes=joining)
        change.changed = True
        change.moves.extend(self.report.moves)
        self.report.version += 1

    def _list(self, node: FakeNode) -> pb.Node:
        number = len(self.report.nodes) + 1
        return self.report.nodes.add(
            node=node.name, id=number, state=pb.Node.ACTIVE, client_address=node.address, reachable=True
        )

    def _advance(self) -> None:
        if copying := [node for node in self.report.nodes if node.copies < GROUPS]:
            copying[0].copies += 1
        elif self.report.moves:
            del self.report.moves[0]
        elif leaving := [node for node in self.report.nodes if node.state == pb.Node.LEAVING]:
            leaving[0].state = pb.Node.REMOVED
            self.report.version += 1
            self.named(leaving[0].node).die()
            self.nodes.remove(self.named(leaving[0].node))
            self.leader = self.nodes[0].name
