"""The handlers that describe the cluster. `status/node_status.py` builds their reports.

Only Status and Members work before the cluster is formed. A removed node serves only Status, which describes the node
itself, and Members and Shards, which SDKs need to find the other nodes.
"""

from typing import Any

from ostraka._protocol import restore_names
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.restore_pb2 import RestoreResponse, RestoreStateRequest
from ostraka.v1.top_pb2 import TopRequest, TopResponse
from ostraka_server.api.admin.rpc import AdminRpc
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import NODE, current_caller
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.unary import execute
from ostraka_server.services.access.guard import client_caller
from ostraka_server.services.status.steps import run_steps


async def status(rpc: AdminRpc[pb.StatusRequest]) -> pb.StatusResponse:
    """Describe this node and its replicas."""
    caller = client_caller()
    # Another node (no client caller) gets no keys, because it would show them on its status page.
    with_keys = caller is not None and caller.may_see_users
    report = await run_steps(rpc.node.status.report_in_steps(with_samples=rpc.request.samples, with_keys=with_keys))
    rejection = rpc.node.gateway.rejection
    if not report.ready and rejection is not None:  # The node is waiting for its cluster, or opening its replicas.
        report.unready_reasons[:] = [rejection.error.message]
    if current_caller().recheck() is not None:  # A node without a policy responds to anybody, but reveals no keys.
        report.ClearField("transactions")
        report.ClearField("locks")
        report.ClearField("contended_keys")
    return report


async def members(rpc: AdminRpc[pb.MembersRequest]) -> pb.MembersResponse:
    """List the nodes to which clients may connect, and report the cluster's time."""
    known_nodes = rpc.node.status.members
    if not known_nodes:  # A client would replace its list of nodes with an empty one.
        raise RequestFailed(rpc.node.gateway.rejection or errors.not_ready("the node directory"))
    restored_from = await _restored_from(rpc) if rpc.request.with_origin else 0
    unix_ms = rpc.node.agreed_unix_ms(len(known_nodes))
    return pb.MembersResponse(members=known_nodes, unix_ms=unix_ms, restored_from=restored_from)


async def _restored_from(rpc: AdminRpc[pb.MembersRequest]) -> int:
    """Return the source of a finished restore, or 0. A restore has finished once it has opened the first shard."""
    restore = await restore_state(rpc, rpc.timeout_s)
    return 0 if restore.closed else restore_names.source_of(restore.backup)


async def restore_state(rpc: AdminRpc[Any], timeout_s: float) -> RestoreResponse:
    """Return the state of the first shard's restore, which decides for the whole cluster. Raises RequestFailed."""
    command = Command(restore_state=RestoreStateRequest(key=SMALLEST_KEY))
    reply = await execute(rpc.node.gateway, command, timeout_s, NODE)
    if reply.HasField("error"):
        raise RequestFailed(reply)
    return reply.restore


def shards(rpc: AdminRpc[pb.ShardsRequest]) -> pb.ShardsResponse:
    """List the shards with their replicas and leaders, and report the cluster's origin."""
    rpc.check_formed()
    response = rpc.node.status.shards()
    running = rpc.node.running()
    if running is not None:
        response.origin = running.backups.origin
    return response


async def nodes(rpc: AdminRpc[pb.NodesRequest]) -> pb.NodesResponse:
    """Describe the state of each node, and the progress of any change."""
    rpc.check_member()
    if not rpc.node.status.knows_other_nodes:
        why = f"node {rpc.node.status.name} has only just started: try again, or use another node"
        raise RequestFailed(Condition.LOADING.reply(why))
    return await run_steps(rpc.node.status.nodes())


async def top(rpc: AdminRpc[TopRequest]) -> TopResponse:
    """Rank the recent load of the cluster, as far as the caller may see it."""
    rpc.check_member()
    return await rpc.running.top.report(rpc.request, client_caller())


def etcd_status(rpc: AdminRpc[pb.EtcdStatusRequest]) -> pb.EtcdStatusResponse:
    """Describe the prefix of etcd's API and its shard."""
    rpc.check_member()
    return rpc.running.etcd.status()
