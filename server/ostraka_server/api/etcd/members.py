"""The nodes of the cluster as etcd's clients see them, and what this node knows about the shard without a request."""

from typing import NamedTuple

from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, member_id
from ostraka_server.base.config import Address
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.membership_pb2 import Notice
from ostraka_server.wire.replica_pb2 import Hello


class EtcdAddresses(NamedTuple):
    """The addresses at which a node serves etcd's API. Each is None if its port is off or unknown."""

    grpc: Address | None = None
    http: Address | None = None


class Members:
    """Implements `MemberList`. Connect `add_to` to the node's handshakes."""

    def __init__(self, keyspace: Keyspace, status: NodeStatus, board: NoticeBoard, *, has_tls: bool) -> None:
        self._own = EtcdAddresses()
        self._keyspace = keyspace
        self._status = status
        self._board = board
        self._scheme = "https" if has_tls else "http"  # Nodes with and without TLS cannot form a cluster.
        self._term = 0

    @property
    def own(self) -> EtcdAddresses:
        """This node's advertised addresses. Set them before the first handshake."""
        return self._own

    @own.setter
    def own(self, addresses: EtcdAddresses) -> None:
        self._own = addresses
        roster = self._status.roster
        roster.locate_etcd(roster.own.name, *addresses)

    def add_to(self, hello: Hello) -> None:
        """Advertise this node's addresses."""
        hello.etcd_address = str(self.own.grpc or "")
        hello.etcd_http_address = str(self.own.http or "")

    @property
    def nodes(self) -> list[NodeRecord]:
        """The admitted nodes, each name once."""
        return list(self._status.roster.directory.occupants.values())

    def with_id(self, member: int) -> NodeRecord | None:
        """Return the node that has this member id, if there is one."""
        return next((node for node in self.nodes if member_id(node.name) == member), None)

    def replicas(self) -> dict[str, Notice]:
        """Return the latest notice of each running replica of the shard, by the name of its node."""
        shard = self._keyspace.shard
        notices = ((node.name, self._board.of_replica(node.id, shard)) for node in self.nodes)
        return {name: notice for name, notice in notices if notice is not None}

    def free_bytes(self, name: str) -> int:
        """Return the free disk space beyond its reserve that a node has last reported, or 0 if that is unknown."""
        reports = (self._board.of_node(node.id) for node in self.nodes if node.name == name)
        return next((report.free_bytes for report in reports if report is not None), 0)

    def header(self, known: etcd.ResponseHeader | None = None) -> etcd.ResponseHeader:
        """Return a header without sending a request. Its revision is that of `known`, or else 0.

        Its term is the highest that this node has learned of, so it never decreases.
        """
        known = known or etcd.ResponseHeader()
        self._term = max(self._term, known.raft_term, self._current_term())
        return etcd.ResponseHeader(
            cluster_id=self._status.header.cluster,
            member_id=self._keyspace.member_id,
            revision=known.revision,
            raft_term=self._term,
        )

    def _current_term(self) -> int:
        """Return the round of the leader's ballot, which is etcd's term, or 0 if no leader is known.

        A candidate's round is not used, because the candidate may lose, and no other response would then have it.
        """
        try:
            group = self._status.groups.get(self._keyspace.shard)
        except EtcdError:  # The API is not enabled.
            return 0
        if group is not None and group.serves_reads and group.leader_node:
            return group.replica.ballot.round
        return max((notice.round for notice in self.replicas().values() if notice.serving), default=0)

    async def member_list(self, request: etcd.MemberListRequest, rpc: EtcdRpc) -> etcd.MemberListResponse:
        """List the nodes that serve the protocol of this RPC, whether or not they are running. Each has one URL."""
        known = await self._keyspace.current_header(rpc) if request.linearizable else None
        response = etcd.MemberListResponse(header=self.header(known))
        roster = self._status.roster
        serving = self._status.serving()
        addresses = roster.etcd_addresses if serving is None else serving.control.etcd_addresses.current()
        for node in self.nodes:
            grpc, http = addresses.get(node.name, ("", ""))
            urls = self._urls(http if rpc.is_json else grpc)
            if urls:  # Clients assume that every member has a first URL.
                peer_urls = self._urls(roster.contact(node).replica_address)
                response.members.add(ID=member_id(node.name), name=node.name, peerURLs=peer_urls, clientURLs=urls)
        return response

    def _urls(self, address: str) -> list[str]:
        return [f"{self._scheme}://{address}"] if address else []
