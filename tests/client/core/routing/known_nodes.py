"""The client's view of a scripted cluster's nodes."""

import random

from ostraka._core.routing.nodes import Nodes
from ostraka._core.routing.policies import policy
from ostraka.v1.cluster_pb2 import Member

MEMBERS = [Member(node=f"n{i}", client_address=f"a{i}:1", zone=f"z{i % 2}") for i in range(1, 6)]


def nodes_of(*seeds: str, members: int = 3, seed: int = 1, **options: object) -> Nodes:
    rng = random.Random(seed)
    nodes = Nodes(seeds or ("a1:1",), policy("round_robin", rng), rng, weights={}, **options)
    if members:
        nodes.learn(MEMBERS[:members])
    return nodes


def refuse(nodes: Nodes, *addresses: str, now: float = 0.0) -> None:
    for address in addresses:
        nodes.eject(address, now, "refused", reachable=False)
