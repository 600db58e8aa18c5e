"""Finds what a running node of release 0.9 allows, but the defaults of this release do not.

It sees only the running processes, so it cannot know whether their configuration files have been changed since.
"""

import asyncio
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from ostraka._protocol.certificate_names import NODE_NAME
from ostraka.errors import OstrakaError
lazy from ostraka._cli.session import Session
lazy from ostraka._protocol.health.reports import NodeStatus

CLOSED_LEVEL: Final = 17
"""The feature level of the first release that serves no strangers."""

PROBE_TIMEOUT_S: Final = 2.0


async def obstacles(session: Session, nodes: Iterable[NodeStatus]) -> list[str]:
    """Return why these nodes would not start or would refuse callers after their upgrade, each with its remedy."""
    found = await asyncio.gather(*(_of_node(session, node) for node in nodes))
    return [obstacle for of_node in found for obstacle in of_node]


async def _of_node(session: Session, node: NodeStatus) -> list[str]:
    status = node.response
    if isinstance(status, OstrakaError) or status.feature_level >= CLOSED_LEVEL or _is_loopback(node.address):
        return []

    if not status.certificate_expires_ms:
        return [
            f"{node.node} has no TLS, so it will not start after its upgrade unless you set require_tls = false, "
            "which keeps it open to anyone"
        ]

    found = []
    if status.trusts_any_name:
        found.append(
            f"{node.node} has no tls.node_names, so after its upgrade it accepts a certificate from tls.ca only if "
            f"that has the name {NODE_NAME}: set tls.node_names unless the certificates are from `ostraka certs`"
        )
    if await _serves_strangers(session, node.address):
        found.append(
            f"{node.node} serves callers without a token or a client certificate, and will refuse those on other hosts "
            "after its upgrade: give every caller a token first, or set require_tls = false"
        )
    return found


async def _serves_strangers(session: Session, address: str) -> bool:
    """Return whether a node with TLS responds to a caller without credentials."""
    stranger = session.connect([f"ostrakas://{address}"], PROBE_TIMEOUT_S, ca=session.tls.get("ca"))
    async with stranger:
        try:
            await stranger.status(address)
        except OstrakaError:
            return False
    return True


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
