"""The voters of a group are spread over the hosts, unless that would cost it a zone."""

from dataclasses import replace
from random import Random

import pytest

from ostraka_server.rules.membership.directory import Contact
from tests.server.rules.placement.model import Model
from tests.server.rules.placement.random_views import random_model


def put_on_hosts(model: Model, hosts: list[str]) -> dict[int, str]:
    """Give the nodes these hosts, and return the host of each node."""
    pairs = list(zip(model.directory.nodes, hosts, strict=True))
    moved = (replace(node, contact=replace(node.contact, replica_address=f"{host}:{node.id}")) for node, host in pairs)
    model.directory = model.directory.with_nodes(*moved)
    return {node.id: host for node, host in pairs}


@pytest.mark.parametrize(
    ("hosts", "zones", "spanned"),
    [("aabc", "", 3), ("aabc", "xxxx", 3), ("aabbcc", "", 3), ("aab", "", 2), ("aabc", "xyzz", 2)],
)
def test_each_shard_spans_as_many_hosts_as_its_zones_allow(hosts: str, zones: str, spanned: int) -> None:
    model = Model(len(hosts), shards=8, zones=zones, factor=3)
    host_of = put_on_hosts(model, list(hosts))
    for group in model.voters:
        model.place(group, "n1 n2 n3")
    model.settle()
    assert {len({host_of[node] for node in voters}) for group, voters in model.voters.items() if group} == {spanned}
    assert min(model.replicas().values()) > 0


@pytest.mark.parametrize("host", ["localhost", "127.0.0.2", "[::1]"])
def test_a_loopback_address_is_no_host(host: str) -> None:
    assert not Contact(f"{host}:7501").host


@pytest.mark.scaled
def test_placement_ends_on_any_hosts() -> None:
    for seed in range(60):
        random = Random(seed)
        model, _ = random_model(random)
        put_on_hosts(model, random.choices("abcd", k=len(model.directory.nodes)))
        model.settle()
        assert not model.due(), f"seed {seed}"
