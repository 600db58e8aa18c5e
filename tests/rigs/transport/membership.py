"""The membership RPCs of a `FakeCluster`, which add, replace and remove nodes one step at a time."""

from typing import TYPE_CHECKING, Any

from ostraka._transport import TransportError
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import ResponseHeader
from ostraka.v1.exchange_pb2 import Error

if TYPE_CHECKING:
    from tests.rigs.transport.cluster import FakeCluster, FakeNode

GROUPS = 2
DEFAULT_DRAIN_MS = 3_600_000
CHANGES = ("AddNode", "ReplaceNode", "RemoveNodes", "DrainNode", "MoveReplica", "ConfigurePlacement", "PreferLeaders")
REQUESTS = {name: getattr(pb, f"{name}Request") for name in CHANGES}


class Membership:
    """Records changes like a real cluster. Each `Nodes` call advances a change by one step, unless `is_blocked`."""

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster
        self.report = pb.NodesResponse(version=1, groups=GROUPS, replication_factor=3)
        self.requests: list[Any] = []
        self.errors: list[Error] = []
        """The errors with which the next requests for a change fail."""
        self.is_blocked = False
        for node in self._cluster.nodes:
            self._list(node).copies = GROUPS
        voters = [node.name for node in self._cluster.nodes[:3]]
        for shard in range(GROUPS):
            self.report.shards.add(
                shard=shard, voters=voters, live_voters=voters, wanted_voters=len(voters), leader_node="n1"
            )
        self.entry("n1").leaders, self.entry("n1").leads_system_group = 1, True

    def entry(self, name: str) -> pb.Node:
        return next(node for node in self.report.nodes if node.node == name)

    def handles(self, name: str) -> bool:
        return name == "Nodes" or name in REQUESTS

    def serve(self, name: str, request: bytes, header: ResponseHeader) -> bytes:
        if name == "Nodes":
            self.report.header.CopyFrom(header)
            response = self.report.SerializeToString()
            if not self.is_blocked:
                self._advance()
            return response

        self.requests.append(REQUESTS[name].FromString(request))
        if self.errors:
            raise TransportError(self.errors.pop(0))
        change = pb.ChangeResponse(header=header)
        if not self.requests[-1].dry_run:
            self._record(change)
        change.version = self.report.version
        return change.SerializeToString()

    def _record(self, change: pb.ChangeResponse) -> None:
        """Record the latest request in the report, and describe it in `change`."""
        joining, leaving = [], []
        match self.requests[-1]:
            case pb.DrainNodeRequest(node=name, cancel=cancel, duration_ms=duration_ms):
                node = self.entry(name)
                node.drained = not cancel
                node.drain_left_ms = duration_ms or DEFAULT_DRAIN_MS
                change.draining = 0 if cancel else node.id
            case pb.MoveReplicaRequest(shard=shard, from_node=old, to_node=new):
                change.requested.CopyFrom(pb.ShardMove(shard=shard, from_nodes=[old], to_nodes=[new]))
                self.report.moves.insert(0, change.requested)
            case pb.PreferLeadersRequest(zones=zones):
                self.report.leader_zones[:] = zones
                change.leader_zones[:] = zones
            case pb.AddNodeRequest(node=new):
                joining, leaving = [new], []
            case pb.ReplaceNodeRequest(old_node=old, new_node=new):
                joining, leaving = [new], [old]
            case pb.RemoveNodesRequest(nodes=names):
                joining, leaving = [], list(names)

        for name in joining:
            change.joining.append(self._list(self._cluster.add_node(name)).id)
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
            node=node.name, id=number, state=pb.Node.ACTIVE, client_address=node.address, reachable=True, votes=GROUPS
        )

    def _advance(self) -> None:
        """Take the first step that is left: a copy, a handover of leadership, a move, or a removal."""
        nodes, moves = self.report.nodes, self.report.moves
        copying = [node for node in nodes if node.copies < GROUPS]
        draining = [node for node in nodes if node.drained and node.leads_system_group]
        leaving = [node for node in nodes if node.state == pb.Node.LEAVING]

        if copying:
            copying[0].copies += 1
        elif draining:
            self._hand_over(draining[0])
        elif moves and not moves[0].blocked:
            self._complete(moves[0])
            del moves[0]
        elif leaving:
            self._remove(leaving[0])

    def _hand_over(self, node: pb.Node) -> None:
        """Take the shards' leaders from a drained node, and in a second step the system group's."""
        if node.leaders:
            node.leaders = 0
        else:
            node.leads_system_group = False

    def _complete(self, move: pb.ShardMove) -> None:
        shard = self.report.shards[move.shard]
        kept = [name for name in shard.voters if name not in move.from_nodes]
        shard.voters[:] = shard.live_voters[:] = [*kept, *move.to_nodes]

    def _remove(self, entry: pb.Node) -> None:
        entry.state = pb.Node.REMOVED
        self.report.version += 1

        node = self._cluster.named(entry.node)
        node.die()
        self._cluster.nodes.remove(node)
        self._cluster.leader = self._cluster.nodes[0].name
