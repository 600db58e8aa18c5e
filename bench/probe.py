"""Single requests that are the same for Ostraka and etcd: one unary RPC to one node, without retries."""

import asyncio
import os
import signal

import grpc

from bench.clusters import Cluster
from ostraka.aio import Client
from ostraka_server.wire import etcd_pb2

RECOVERY_S_MAX = 300
_REQUEST_S_MAX = 1.0
_POLL_S = 0.05

_METHODS = {
    "ostraka": {"put": "/ostraka.v1.KV/Put", "get": "/ostraka.v1.KV/Get"},
    "etcd": {"put": "/etcdserverpb.KV/Put", "get": "/etcdserverpb.KV/Range"},
}
_REQUEST = etcd_pb2.PutRequest(key=b"probe").SerializeToString()
"""The key is the first field of all four requests."""


def connect(endpoint: str) -> grpc.aio.Channel:
    """Return a channel that does not inherit the reconnection backoff of earlier channels."""
    return grpc.aio.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)])


async def succeeds(
    cluster: Cluster, channel: grpc.aio.Channel, operation: str, timeout_s: float = _REQUEST_S_MAX
) -> bool:
    """Send a `put` or a linearizable `get`, and return whether it succeeded within the timeout."""
    method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
    method = channel.unary_unary(_METHODS[cluster.system.name][operation])
    try:
        await method(_REQUEST, timeout=timeout_s)
    except grpc.aio.AioRpcError:
        return False
    return True


async def until_all_serve(cluster: Cluster) -> None:
    """Wait until each node serves linearizable gets from its own data. Raises TimeoutError after RECOVERY_S_MAX."""
    async with asyncio.timeout(RECOVERY_S_MAX):
        for endpoint in cluster.endpoints.split(","):
            while True:
                async with connect(endpoint) as channel:
                    if await succeeds(cluster, channel, "get"):
                        break
                await asyncio.sleep(_POLL_S)
            if cluster.system.name == "ostraka":
                await _until_verified(endpoint)


async def restart_all(cluster: Cluster) -> None:
    """Kill all nodes, and wait until their supervisor has restarted them and they serve again."""
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)
    await until_all_serve(cluster)


async def _until_verified(endpoint: str) -> None:
    """Wait until a node of Ostraka has verified its stores. Before that, it only forwards requests."""
    async with Client(endpoint, timeout=RECOVERY_S_MAX) as client:
        while any(problem.kind == "verifying" for problem in (await client.status(endpoint)).problems):
            await asyncio.sleep(_POLL_S)
