"""Checks whether a node of a development cluster is ready for clients, and takes the steps that make it ready."""

import http.client
import ssl
from collections.abc import Awaitable, Callable, Collection, Sequence
lazy import asyncio

from ostraka._protocol.health.reports import INIT_COMMAND
from ostraka.testing._devcluster.plan import Node
from ostraka.testing._devcluster.ports import HOST
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure
lazy from ostraka._transport.tls import trust
lazy from ostraka.aio import Client
lazy from ostraka.errors import ChangeRejected, OstrakaError
lazy from ostraka.v1.cluster_pb2 import Shard

_HTTP_TIMEOUT_S = 0.2
_RPC_TIMEOUT_S = 1.0
_ENABLE_TIMEOUT_S = 5.0

_PENDING_TEXT = b"ostraka node add"
"""Part of the remedy that a pending node reports at /readyz. The server writes it in `peers/admission/joining.py`."""


def is_ready(node: Node, split_at: Collection[bytes], replicas: int | None = None) -> bool:
    """Return whether `node` passes its readiness check, and each key of `split_at` starts a shard with a leader.

    If `replicas` is given, no shard may have more voters than that.
    """
    if not _passes_readiness_check(node):
        return False
    if not split_at and replicas is None:  # A cluster with the default shard and placement needs no further check.
        return True
    return _has_ready_shards(node, split_at, replicas)


def enable_etcd_and_probe(node: Node, split_at: Collection[bytes], replicas: int | None = None) -> bool:
    """Enable etcd's API once `node` accepts requests. Return whether it serves that API and is ready as in `is_ready`.

    Raises Failure if the cluster's shards do not allow that API.
    """
    if not _passes_readiness_check(node):
        return False
    serves_etcd = _enable_etcd(node)
    return serves_etcd and _has_ready_shards(node, split_at, replicas)


def _has_ready_shards(node: Node, split_at: Collection[bytes], replicas: int | None) -> bool:
    """Return whether the expected shards are ready on a node that has passed its readiness check once."""
    shards = _shards(node)
    starts_with_leader = {shard.start for shard in shards if shard.leader_node}
    if not {b"", *split_at} <= starts_with_leader:
        return False
    if replicas is not None and any(len(shard.replica_nodes) > replicas for shard in shards):
        return False
    return _passes_readiness_check(node)  # This second check covers the shards that were created after the first.


def is_pending(node: Node) -> bool:
    """Return whether `node` waits to be admitted to the cluster."""
    _, text = _request_readiness(node)
    return _PENDING_TEXT in text


def form_if_new(nodes: Sequence[Node]) -> None:
    """Do what `ostraka init` does if all `nodes` wait for it. The next probes show whether that has succeeded."""
    if all(INIT_COMMAND.encode() in _request_readiness(node)[1] for node in nodes):
        _call(nodes[0], lambda client: client.init_cluster())


def _passes_readiness_check(node: Node) -> bool:
    is_ok, _ = _request_readiness(node)
    return is_ok


def _request_readiness(node: Node) -> tuple[bool, bytes]:
    """Return whether the node's /readyz reports success, and its text."""
    if node.certs is None:
        connection = http.client.HTTPConnection(HOST, node.http_port, timeout=_HTTP_TIMEOUT_S)
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Python's default context rejects CAs that nodes accept.
        trust(context, node.certs / "ca.crt")
        connection = http.client.HTTPSConnection(HOST, node.http_port, timeout=_HTTP_TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        return response.status == http.client.OK, response.read()
    except OSError, http.client.HTTPException:
        return False, b""
    finally:
        connection.close()


def _shards(node: Node) -> list[Shard]:
    """Return the shards that the node knows. The list is empty if the request fails."""

    async def request(client: Client) -> list[Shard]:
        response = await client.shards()
        is_from_node = response.header.node == node.name  # The client may have failed over to another node.
        return list(response.shards) if is_from_node else []

    return _call(node, request) or []


def _enable_etcd(node: Node) -> bool:
    """Enable etcd's API if that is necessary. Return whether the node already knew the leader of that API's shard."""

    async def request(client: Client) -> bool:
        status = await client.etcd_status()
        if not status.enabled:
            try:
                await client.enable_etcd(timeout=_ENABLE_TIMEOUT_S)
            except ChangeRejected as error:
                remedy = "Start without --etcd, run `ostraka etcd enable --prefix PREFIX`, and restart with --etcd"
                raise Failure(f"cannot enable etcd's API: {error}\n{remedy}", Exit.REFUSED) from error
        return status.header.node == node.name and bool(status.leader_node)

    return bool(_call(node, request))


def _call[Result](node: Node, request: Callable[[Client], Awaitable[Result]]) -> Result | None:
    """Run `request` with an admin's client of the node. Return None if it fails."""

    async def run() -> Result:
        ca = None if node.certs is None else node.certs / "ca.crt"
        async with Client(node.endpoint, timeout=_RPC_TIMEOUT_S, ca=ca, token_file=node.admin_token_file) as client:
            return await request(client)

    try:
        return asyncio.run(run())
    except OstrakaError, ValueError:  # The token file may have been deleted.
        return None
