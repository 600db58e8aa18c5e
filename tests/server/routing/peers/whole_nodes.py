"""Runs and inspects whole nodes on virtual time."""

import asyncio
from typing import Any

from ostraka._transport import STATUS, TransportError
from ostraka.v1.cluster_pb2 import StatusResponse
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.base.config import Address, Member
from ostraka_server.rules.paxos.formation import FormationStage
from ostraka_server.services.status.overview import Overview
from ostraka_server.services.status.readiness import node_problems
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host


def scenario(test: Any) -> Any:
    """Run the test in a cluster of three nodes that has stored its first directory."""

    async def prepared(cluster: Cluster) -> None:
        await cluster.until(lambda: all(host.up.node.roster.directory.version for host in cluster.nodes), 10.0)
        await test(cluster)

    def wrapper() -> None:
        run(prepared)

    return wrapper


def founders(cluster: Cluster, names: str = "abc", **others: Any) -> list[Host]:
    """Start empty nodes that list each other in `members`."""
    cluster.watch = Watch(cluster.trace)  # The checkers follow one cluster.
    members = tuple(Member(name, Address(name, 2), Address(name, 1)) for name in names)
    settings = {"members": members, "join": (), **others}
    return [cluster.join(name, **settings) for name in names]


def stages(hosts: list[Host]) -> set[FormationStage]:
    return {host.up.node.handshake.announcement.stage for host in hosts}


def readyz(host: Host) -> str:
    return "; ".join(node_problems(host.up.gateway, host.up.node.links.problems))


def problems(host: Host) -> dict[str, str]:
    return {name: each.problem for name, each in host.up.node.roster.applicants.items()}


async def admit(cluster: Cluster, host: Host) -> None:
    """Add a pending node, and wait until it has opened its replicas."""
    await cluster.until(lambda: f"`ostraka node add {host.name}`" in readyz(host), 5.0)
    await cluster.sleep(2.0)  # Every node lists it by then.
    await cluster.client().add_node(host.name)
    await cluster.until_serves(host)


def are_linked(*hosts: Host) -> bool:
    pairs = [(one.up.node.peers, other.name) for one in hosts for other in hosts if one is not other]
    return all(peers.is_reachable(name) and peers.hears(name) for peers, name in pairs)


async def status_page(host: Host) -> dict[str, object]:
    node, process = host.up.node, host.process
    assert process is not None
    return await process.start(Overview(node.status, node.rpcs, process.clock).document())


def send(source: Host, target: Host, method: str = STATUS.path, request: bytes = b"") -> asyncio.Task[bytes | Error]:
    """Start an RPC from one node to another, with a timeout of 2 s."""

    async def call() -> bytes | Error:
        try:
            return await source.up.node.rpcs.unary(target.address, method, request, 2.0)
        except TransportError as failed:
            return failed.error

    assert source.process is not None
    return source.process.start(call())


async def responder(source: Host, target: Host) -> str:
    result = await send(source, target)
    assert isinstance(result, bytes), result
    return StatusResponse.FromString(result).header.node
