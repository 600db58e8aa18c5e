"""Requests the status of each node of a cluster, for the commands that inspect it."""

import asyncio
from collections.abc import Awaitable, Iterable

from ostraka._protocol.health.reports import NodeStatus, reported_leaders
from ostraka.errors import OstrakaError, PermissionDenied, Unauthenticated
from ostraka.v1.cluster_pb2 import NodesResponse
lazy from ostraka.aio import Client
lazy from ostraka.v1.cluster_pb2 import Member, ShardsResponse, StatusResponse


async def request_each(client: Client, members: Iterable[Member], timeout: float | None = None) -> list[NodeStatus]:
    """Request the status of each member concurrently, and return the results in the order of `members`.

    Raises PermissionDenied or Unauthenticated if a node rejects the caller and no node reports its status.
    """

    async def request(node: str, address: str) -> NodeStatus:
        try:
            return NodeStatus(node, address, await client.status(address, timeout=timeout))
        except OstrakaError as error:
            return NodeStatus(node, address, error)

    statuses = await asyncio.gather(*(request(member.node, member.client_address) for member in members))
    denials = [node.response for node in statuses if isinstance(node.response, PermissionDenied | Unauthenticated)]
    if denials and not responses(statuses):
        raise denials[0]
    return statuses


async def request_all(client: Client) -> list[NodeStatus]:
    """Request the status of every node of the cluster."""
    return await request_each(client, (await client.members()).members)


async def request_states(client: Client, timeout: float | None = None) -> NodesResponse:
    """Return the states of the nodes. The result is empty if the request fails.

    The states only add detail to other output. Callers request them concurrently, so that a frozen node adds no delay.
    """
    try:
        return await client.nodes(timeout=timeout)
    except OstrakaError:
        return NodesResponse()


async def request_with_shards(client: Client, *, required: bool = True) -> tuple[ShardsResponse, list[StatusResponse]]:
    """Return the list of shards, and the status of every node that responds.

    The node that lists the shards may be cut off from a leader, so the other nodes' reports supply the missing leaders.
    Unless the statuses are `required`, a user without the permission `monitor` gets none instead of an error.
    """
    layout = await client.shards()
    try:
        statuses = await request_all(client)
    except PermissionDenied:
        if required:
            raise
        statuses = []

    # An address may meanwhile belong to a node of another cluster.
    own_cluster_ids = (0, layout.header.cluster)  # A node reports 0 while its cluster is being formed.
    own = (response for response in responses(statuses) if response.header.cluster in own_cluster_ids)
    leaders = reported_leaders(replica for response in own for replica in response.replicas)
    addresses = {status.node: status.address for status in statuses}
    for shard in layout.shards:
        if not shard.leader_node:
            shard.leader_node = leaders.get(shard.shard, "")
            shard.leader_address = addresses.get(shard.leader_node, "")
    return layout, responses(statuses)


async def with_states[Result](client: Client, request: Awaitable[Result]) -> tuple[Result, NodesResponse]:
    """Return the result of another request, and the states of the nodes."""
    return await asyncio.gather(request, request_states(client))


def responses(statuses: Iterable[NodeStatus]) -> list[StatusResponse]:
    """Return the responses of the nodes that responded."""
    return [node.response for node in statuses if not isinstance(node.response, OstrakaError)]
