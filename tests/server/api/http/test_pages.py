"""The responses of /healthz and /readyz."""

import asyncio
import json
from http import HTTPStatus

from ostraka_server.api.http.pages import probes
from ostraka_server.api.http.server import Page
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster.layout_publisher import LayoutPublisher
from ostraka_server.services.status.readiness import node_problems, replica_problems
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.node.stepped import Cluster, SteppedNode


def page(gateway: Gateway, path: str) -> Page:
    def problems() -> list[str]:
        assert gateway.backend is not None
        return [str(reason) for reason in replica_problems(gateway.backend.shards.local, "n1")]

    return probes(lambda: node_problems(gateway, problems))[path]()


def missing(gateway: Gateway) -> list[str]:
    """Return the problems that /readyz reports, after checking that its status and body agree."""
    response = page(gateway, "/readyz")
    document = json.loads(response.body)
    assert response.content_type == "application/json"
    assert document["ready"] == (response.status is HTTPStatus.OK) == (not document["missing"])
    lacking: list[str] = document["missing"]
    return lacking


def test_a_node_is_not_ready_while_its_cluster_is_being_formed() -> None:
    gateway = Cluster().gateway("n1")
    gateway.waits_for(["n2", "n3"])
    assert missing(gateway) == [
        "the cluster is still forming and is waiting for n2, n3: start every node, then try again"
    ]


def test_a_node_is_ready_once_every_group_has_a_leader() -> None:
    cluster = Cluster()
    gateway = cluster.open_gateway("n2")
    assert missing(gateway) == ["shard 0: no leader is known here", "shard 1: no leader is known here"]
    cluster.elect("n1")
    assert missing(gateway) == []
    cluster.cut_off = {"n2"}
    cluster.elapse(2.1)
    assert missing(gateway) == ["shard 0: no leader is known here", "shard 1: no leader is known here"]


def test_a_node_that_is_being_stopped_is_not_ready() -> None:
    cluster = Cluster()
    gateway = cluster.open_gateway("n1")
    cluster.elect("n1")
    asyncio.run(gateway.close())
    assert missing(gateway) == ["node n1 is shutting down: send the request to another node"]


def test_responding_node_is_alive_even_if_it_is_not_ready() -> None:
    response = page(Cluster().gateway("n1"), "/healthz")
    assert (response.status, json.loads(response.body)) == (HTTPStatus.OK, {"alive": True})


@virtual_time
async def test_a_node_is_not_ready_while_it_lacks_a_shard_that_was_published(clock: VirtualClock) -> None:
    node = SteppedNode(clock)
    node.split(b"m")
    LayoutPublisher(node.groups[SYSTEM_GROUP], node.local.table, clock).publish()
    assert missing(node.gateway) == []
    del node.groups[2]
    assert missing(node.gateway) == ["shard 2: this node is a voter, but has not created its replica yet"]


def test_a_node_with_a_broken_link_is_not_ready_and_says_why() -> None:
    cluster = Cluster()
    gateway = cluster.open_gateway("n2")
    cluster.elect("n1")
    response = probes(lambda: node_problems(gateway, lambda: ["n3 has no connection to this node"]))["/readyz"]()
    assert response.status is HTTPStatus.SERVICE_UNAVAILABLE
    assert json.loads(response.body) == {"ready": False, "missing": ["n3 has no connection to this node"]}
