"""Checks whether a node of a development cluster is ready for clients."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Collection

from ostraka.cli.dev.plan import Node
from ostraka.cli.dev.ports import HOST

_HTTP_TIMEOUT_S = 0.2
_RPC_TIMEOUT_S = 1.0


def is_ready(node: Node, split_at: Collection[bytes]) -> bool:
    """Return whether `node` passes its readiness check, and each key of `split_at` starts a shard with a leader."""
    if not _passes_readiness_check(node):
        return False
    # The second check covers the shards that were created after the first.
    return not split_at or (set(split_at) <= _shard_starts(node) and _passes_readiness_check(node))


def is_pending(node: Node) -> bool:
    """Return whether `node` waits to be admitted to the cluster."""
    return b"ostraka node add" in _request_readiness(node)[1]


def _passes_readiness_check(node: Node) -> bool:
    return _request_readiness(node)[0]


def _request_readiness(node: Node) -> tuple[bool, bytes]:
    """Return whether the node's /readyz reports success, and its text."""
    if node.certs is None:
        connection = http.client.HTTPConnection(HOST, node.http_port, timeout=_HTTP_TIMEOUT_S)
    else:
        context = ssl.create_default_context(cafile=node.certs / "ca.crt")
        connection = http.client.HTTPSConnection(HOST, node.http_port, timeout=_HTTP_TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        return response.status == http.client.OK, response.read()
    except (OSError, http.client.HTTPException):
        return False, b""
    finally:
        connection.close()


def _shard_starts(node: Node) -> set[bytes]:
    """Return the first keys of the shards whose leader the node knows. The set is empty if the request fails."""
    import asyncio  # These imports are slow, and only a cluster with split keys needs them.

    from ostraka.aio import Client
    from ostraka.errors import OstrakaError

    async def request() -> set[bytes]:
        ca = None if node.certs is None else node.certs / "ca.crt"
        async with Client(node.endpoint, timeout=_RPC_TIMEOUT_S, ca=ca) as client:
            response = await client.shards()
        is_from_node = response.header.node == node.name  # The client may have failed over to another node.
        return {shard.start for shard in response.shards if is_from_node and shard.leader_node}

    try:
        return asyncio.run(request())
    except OstrakaError:
        return set()
