"""Builds routers, members and shards for the routing tests."""

import random

from ostraka._core.routing.nodes import Nodes
from ostraka._core.routing.policies import policy
from ostraka._core.routing.router import Router
from ostraka.v1.cluster_pb2 import Member, Shard
from ostraka.v1.exchange_pb2 import Error

MEMBERS = [Member(node=f"n{i}", client_address=f"a{i}:1") for i in (1, 2, 3)]


def shard(number: int, start: bytes, end: bytes, leader: int | None) -> Shard:
    return Shard(shard=number, start=start, end=end, leader_address=f"a{leader}:1" if leader else "")


def nodes_of(*seeds: str) -> Nodes:
    rng = random.Random(1)
    return Nodes(seeds, policy("round_robin", rng), rng, weights={})


def router_of(*seeds: str) -> Router:
    return Router(nodes_of(*seeds), random.Random(1))


def after(
    router: Router, error: Error, address: str, *, write: bool = False, attempt: int = 1, now: float = 0.0
) -> object:
    return router.after_failure(error, address, b"k", write=write, attempt=attempt, now=now)
