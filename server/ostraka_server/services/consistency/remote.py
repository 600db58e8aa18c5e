"""Sends the RPCs of the Check service to the node that has a replica, which may be this one."""

from collections.abc import Mapping

from google.protobuf.message import Message

from ostraka._transport import COMPARE_RANGE, HASH_RANGE, SCRUB_REPLICA, Method, Transport, TransportError
from ostraka.errors import Status
from ostraka.v1.check_pb2 import (
    CompareRangeRequest,
    CompareRangeResponse,
    HashRangeRequest,
    HashRangeResponse,
    ScrubReplicaRequest,
    ScrubReplicaResponse,
)
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import RoutingTable
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.consistency.hashing import RangeHasher, shard_name, unavailable
from ostraka_server.services.consistency.scrubs import Scrubber

TIMEOUT_SHARE = 0.8
"""The share of a request's time that a node may use, so that its response arrives before the deadline."""


class Nodes:
    """Reaches the replicas of all nodes. Each method raises RequestFailed if that fails."""

    def __init__(
        self,
        hasher: RangeHasher,
        scrubber: Scrubber,
        *,
        groups: Mapping[int, Group],
        table: RoutingTable,
        roster: Roster,
        board: NoticeBoard,
        clients: Transport,
    ) -> None:
        self._hasher = hasher
        self._scrubber = scrubber
        self._groups = groups
        self._table = table
        self._roster = roster
        self._board = board
        self._clients = clients

    async def hash(self, request: HashRangeRequest, timeout_s: float) -> HashRangeResponse:
        """Execute a request on the node that it names, or else on a voter. A response of this node has no header."""
        # A request is forwarded at most once, so that nodes with different views cannot pass it back and forth.
        node = self._roster.own.name if request.forwarded else (request.node or self.voter_of(request.shard))
        if node == self._roster.own.name:
            return await self._hasher.hash(request, timeout_s * TIMEOUT_SHARE)
        forwarded = HashRangeRequest(forwarded=True)
        forwarded.MergeFrom(request)
        return await self._call(node, HASH_RANGE, forwarded, timeout_s)

    async def scrub(self, request: ScrubReplicaRequest, timeout_s: float) -> ScrubReplicaResponse:
        """Execute a request on the node that it names, or else on this one, whose response has no header."""
        if request.forwarded or request.node in ("", self._roster.own.name):
            return await self._scrubber.scrub(request, timeout_s * TIMEOUT_SHARE)
        forwarded = ScrubReplicaRequest(forwarded=True)
        forwarded.MergeFrom(request)
        return await self._call(request.node, SCRUB_REPLICA, forwarded, timeout_s)

    async def compare(self, node: str, request: CompareRangeRequest, timeout_s: float) -> CompareRangeResponse:
        """Forward a request to another node."""
        forwarded = CompareRangeRequest(forwarded=True)
        forwarded.MergeFrom(request)
        return await self._call(node, COMPARE_RANGE, forwarded, timeout_s)

    def voter_of(self, shard: int) -> str:
        """Return this node if it serves the shard's reads, or else the shard's leader."""
        group = self._groups.get(shard)
        if group is not None and group.serves_reads:
            return self._roster.own.name

        descriptor = self._table.descriptor(shard)
        if descriptor is None:
            raise RequestFailed(errors.no_such_shard(shard))
        if not descriptor.leader:
            raise unavailable(f"no leader of {shard_name(shard)} is known")
        return descriptor.leader

    async def _call[Response: Message](
        self, node: str, method: Method[Response], request: Message, timeout_s: float
    ) -> Response:
        record = self._roster.directory.named(node)
        address = self._roster.client_addresses.get(node)
        if record is None or not address:
            raise RequestFailed(errors.no_such_node(node))
        if self._board.of_node(record.id) is None:  # Otherwise every range would wait for the timeout.
            raise unavailable(f"node {node} is down or unreachable")
        try:
            return await method.call(self._clients, address, request, timeout_s * TIMEOUT_SHARE)
        except TransportError as failed:
            if failed.error.detail.reason and failed.error.code != Status.DEADLINE_EXCEEDED:
                raise RequestFailed(Reply(error=failed.error)) from None
            raise unavailable(f"node {node} did not respond at {address}: {failed}") from None
