"""The services that reflection describes, and a way to query them with grpcurl."""

import asyncio
from random import Random
from unittest.mock import Mock

from ostraka_server.api.grpc.handlers import Handlers
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.services import all_handlers, service_names
from ostraka_server.api.v1.services import Services
from ostraka_server.base.config import Limits
from ostraka_server.services.status.node_load import NodeLoad
from tests.e2e.harness import tool
from tests.rigs.node.base import hosting
from tests.rigs.node.stepped import Cluster
from tests.server.api.cluster_node import ClusterNode

SERVICES = service_names(Services)


def node_handlers(*, reflection: bool = True) -> Handlers:
    cluster = Cluster(1)
    cluster.elect("n1")
    node = ClusterNode(cluster, "n1")
    health = Health(SERVICES)
    health.serve(hosting(cluster.nodes["n1"]).table)
    load = NodeLoad(node.gateway, cluster.clock, float, lambda: None)
    services = Services(node.gateway, node.admin, Mock(), load, Limits(), cluster.clock, Random(0))
    return all_handlers(services, health, LoadService(load, cluster.clock), reflection=reflection)


async def grpcurl(*arguments: str) -> str:
    """Run grpcurl and return its output."""
    process = await asyncio.create_subprocess_exec(
        tool("grpcurl"), "-plaintext", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode()
