"""A transport wrapper that rejects nodes of any cluster other than the one that the client first connected to.

An address can come to belong to another cluster: loopback addresses are advertised by default, and container addresses
are reused. Nodes put their cluster's id into each response header, so the client can check it.

1. A stream is handed out only after the node has reported the expected id. The id is requested after the stream was
   opened, on the same channel. If another process took the address in between, the stream is already broken.
2. The response to a unary call is discarded if it has another id. A caller that changes the cluster with a unary call
   must therefore make a harmless call first.
3. The client moves only to a finished restore, unless it has `follow_new_cluster`. That restore must descend from a
   cluster that the client has used, or from the origin of its current one, because an operator may repeat a restore.
   An empty cluster at the same addresses would report every key as missing.

The check costs each new stream a round trip. A request carries no id, and the id in the response to a write
would come too late.
"""

from typing import Final

from google.protobuf.message import DecodeError

from ostraka._transport import MEMBERS, SHARDS, Stream, Transport, TransportError
from ostraka._transport.statuses import original_status
from ostraka.errors import Status, to_wire
from ostraka.v1.cluster_pb2 import MembersRequest, ShardsRequest, ShardsResponse, TransferLeaderResponse

IDENTIFY_TIMEOUT_S: Final = 3.0

_NOT_OFFERED: Final = frozenset((Status.UNIMPLEMENTED, Status.PERMISSION_DENIED))
"""The gRPC status codes by which a proxy shows that it does not forward the Cluster service.

The cluster id cannot be checked behind such a proxy. Nodes never return these codes for the Shards RPC.
"""


class OtherCluster(TransportError):
    """The node at an address belongs to another cluster."""

    def __init__(self, found: int, expected: int, *, is_restoring: bool = False) -> None:
        remedy = (
            "the client switches to it when `ostraka restore` has finished: wait, or run that command again if it was "
            "interrupted"
            if is_restoring
            else "bring the client's cluster back or restore it, or pass follow_new_cluster=True"
        )
        why = f"the node belongs to another cluster ({found:016x} instead of {expected:016x}); {remedy}"
        super().__init__(to_wire(Status.UNAVAILABLE, why))
        self.cluster = found


class OneCluster:
    """A `Transport` that raises OtherCluster instead of using a node of another cluster."""

    def __init__(self, transport: Transport, cluster: int = 0, *, follows_any: bool = False) -> None:
        self._transport = transport
        self._follows_any = follows_any
        self._former: frozenset[int] = frozenset()
        """The clusters that the client has used before. A restore may be repeated from one of their backups."""
        self.cluster = cluster
        """The expected cluster id. While it is 0, the first id that a node reports is adopted."""
        self._origin = 0
        """The first cluster in the series of restores that has led to the expected one, or 0 if none is known."""
        self._restoring = 0
        """The latest cluster that was found to be an unfinished restore of the expected one, or 0."""

    async def open(self, address: str) -> Stream:
        stream = await self._transport.open(address)
        try:
            is_verified = await self._identify(address)
            if not is_verified:
                # The proxy may have rejected the stream too. Sending an empty frame raises that error now. Otherwise
                # the first write would get it, and would be in doubt.
                await stream.send(b"")
        except BaseException:
            stream.close()
            raise
        return stream

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        try:
            response = await self._transport.unary(address, method, request, timeout)
        except TransportError as failed:
            # The denial of another cluster says nothing about the client's credentials.
            if self.cluster and failed.error.detail.cluster not in (0, self.cluster):
                raise self._other(failed.error.detail.cluster) from None
            raise

        found = _cluster_of(response)
        self.cluster = self.cluster or found
        if found not in (0, self.cluster):
            raise self._other(found)
        if method == SHARDS.path:
            self._origin = _origin_of(response) or self._origin
        return response

    async def close(self) -> None:
        await self._transport.close()

    def inherit(self, other: OneCluster) -> None:
        """Expect the same cluster as another transport of the same client."""
        self.cluster = other.cluster
        self._origin = other._origin
        self._former = other._former

    async def follow(self, address: str, cluster: int, timeout: float) -> bool:
        """Expect the cluster at `address` from now on if it may replace the current one. Return whether it may."""
        try:
            if not (self._follows_any or await self._is_successor(address, cluster, timeout)):
                return False
        except TransportError:
            return False

        self._former |= {self.cluster}
        self.cluster = cluster
        return True

    async def _is_successor(self, address: str, cluster: int, timeout: float) -> bool:
        """Return whether rule 3 lets the cluster at `address` replace the current one. Raises TransportError."""
        if cluster in self._former:  # It lacks the writes that the client has made since it has left.
            return False
        members = await MEMBERS.call(self._transport, address, MembersRequest(with_origin=True), timeout)
        if members.header.cluster != cluster:
            return False

        known = {self.cluster, self._origin, *self._former} - {0}
        if members.restored_from in known:
            return True
        shards = await SHARDS.call(self._transport, address, ShardsRequest(), timeout)
        if shards.header.cluster != cluster or shards.origin not in known:
            return False
        if not members.restored_from:
            self._restoring = cluster
        return members.restored_from != 0

    def _other(self, found: int) -> OtherCluster:
        return OtherCluster(found, self.cluster, is_restoring=found == self._restoring)

    async def _identify(self, address: str) -> bool:
        """Verify that the node at `address` belongs to the expected cluster. Return False if a proxy prevents that.

        This uses the Shards RPC, which a node rejects until it has joined a cluster and thus has a cluster id.
        """
        try:
            await self.unary(address, SHARDS.path, b"", IDENTIFY_TIMEOUT_S)
        except TransportError as failed:
            if original_status(failed.error) in _NOT_OFFERED:
                return False
            if failed.error.code == Status.DEADLINE_EXCEEDED:
                why = f"the node accepted the connection but did not respond within {IDENTIFY_TIMEOUT_S:g} s"
                raise TransportError(to_wire(Status.UNAVAILABLE, why)) from None
            if failed.error.code == Status.UNAUTHENTICATED:
                raise
            if not failed.error.detail.reason:  # The connection broke, whatever status gRPC chose for that.
                failed.error.code = Status.UNAVAILABLE
            raise
        return True


def _origin_of(shards: bytes) -> int:
    try:
        return ShardsResponse.FromString(shards).origin
    except DecodeError:
        return 0


def _cluster_of(response: bytes) -> int:
    """Return the cluster id in the header of a serialized response of the Cluster service, or 0 if there is none.

    All responses of that service have their header in field 1, so the type of one can parse the header of any other.
    """
    try:
        return TransferLeaderResponse.FromString(response).header.cluster
    except DecodeError:
        return 0
