"""Node selection in the client, and the ejection and probing of failed nodes."""

import random
from collections import Counter

from ostraka._core.routing.nodes import EJECTION, SILENT_S, Nodes
from ostraka._core.routing.policies import policy
from ostraka.v1.cluster_pb2 import Member
from tests.client.core.routing.known_nodes import MEMBERS, nodes_of, refuse


def picks(nodes: Nodes, count: int = 30) -> Counter[str]:
    return Counter(nodes.pick(0.0).address for _ in range(count))


def until_probed(nodes: Nodes, now: float) -> float:
    """Return the time of the first probe at or after `now`."""
    while nodes.next_probe(now) is None:
        now += 0.01
    return now


def test_members_replace_the_configured_addresses() -> None:
    nodes = nodes_of("name:1", "a1:1", members=0)
    assert picks(nodes) == {"name:1": 15, "a1:1": 15}
    nodes.learn(MEMBERS[:3])
    assert picks(nodes) == {"a1:1": 10, "a2:1": 10, "a3:1": 10}


def test_the_configured_addresses_are_used_when_no_member_is_reachable() -> None:
    nodes = nodes_of("name:1")
    refuse(nodes, "a1:1", "a2:1")
    assert picks(nodes) == {"a3:1": 30}
    refuse(nodes, "a3:1")
    assert picks(nodes) == {"name:1": 30}
    refuse(nodes, "name:1")
    assert len(picks(nodes)) == 4, "all addresses are used if none is healthy"


def test_an_ejected_node_gets_no_calls_until_it_responds() -> None:
    nodes = nodes_of()
    refuse(nodes, "a2:1")
    assert "a2:1" not in picks(nodes) and not nodes.all_healthy
    assert nodes.next_probe(0.0) is None
    now = until_probed(nodes, 0.0)
    assert nodes.next_probe(now) is None, "one probe at a time"
    assert "a2:1" not in picks(nodes)
    nodes.reached("a2:1")
    assert nodes.all_healthy and picks(nodes)["a2:1"] == 10


def test_probes_back_off_and_concurrent_failures_count_once() -> None:
    nodes, now, waits = nodes_of(), 0.0, []
    for _ in range(8):
        refuse(nodes, *["a2:1"] * 100, now=now)
        began, now = now, until_probed(nodes, now)
        waits.append(now - began)
    for waited, length in zip(waits, [EJECTION.first_s, 1, 2, 4, 8, *[EJECTION.max_s] * 3], strict=True):
        assert (1 - EJECTION.jitter) * length <= waited <= (1 + EJECTION.jitter) * length + 0.02
    nodes.reached("a2:1")
    refuse(nodes, "a2:1", now=now)
    assert until_probed(nodes, now) - now <= (1 + EJECTION.jitter) * EJECTION.first_s + 0.02


def test_probing_continues_during_a_very_long_outage() -> None:
    nodes, now = nodes_of(), 0.0
    for _ in range(2000):
        refuse(nodes, "a2:1", now=now)
        now += 2 * EJECTION.max_s
        assert nodes.next_probe(now) == "a2:1"


def test_probe_times_have_jitter() -> None:
    times = set()
    for seed in range(20):
        nodes = nodes_of(seed=seed)
        refuse(nodes, "a2:1")
        times.add(round(until_probed(nodes, 0.0), 2))
    assert len(times) > 10


def test_silent_nodes_are_ejected_but_never_half_of_them() -> None:
    for members, most in ((1, 0), (2, 0), (3, 1), (4, 1), (5, 2)):
        nodes = nodes_of(members=members)
        for member in MEMBERS[:members]:
            endpoint = nodes.at(member.client_address)
            endpoint.asked(0.0)
            nodes.eject_if_silent(endpoint, 0.5 * SILENT_S)
            assert not nodes.is_ejected(endpoint.address), "a short silence must not eject the node"
            nodes.eject_if_silent(endpoint, SILENT_S)
        assert sum(each.state == "ejected" for each in nodes.snapshot(0.0)) == most


def test_an_alternative_node_may_be_outside_the_zone() -> None:
    nodes = nodes_of(zone="z0", stay_in_zone=True)
    first = nodes.at("a2:1")
    assert set(picks(nodes)) == {"a2:1"}
    assert {nodes.another({first}).address for _ in range(20)} == {"a1:1", "a3:1"}
    refuse(nodes, "a1:1")
    assert nodes.another({first}).address == "a3:1"
    assert nodes.another({first, nodes.at("a3:1")}) is None


def test_a_weight_follows_its_node_to_a_new_address() -> None:
    nodes = Nodes(["name:1"], policy("round_robin", random.Random(1)), random.Random(1), weights={"name:1": 4})
    nodes.learn(MEMBERS[:3])
    assert nodes.unidentified == ["name:1"]
    nodes.identify("name:1", "n2")
    assert nodes.unidentified == [] and nodes.at("a2:1").weight == 4
    refuse(nodes, "a2:1")
    nodes.learn([MEMBERS[0], Member(node="n2", client_address="new:1"), MEMBERS[2]])
    assert nodes.at("new:1").weight == 4 and nodes.all_healthy


def test_the_zone_is_left_only_when_it_has_no_healthy_node() -> None:
    nodes = nodes_of(members=5, zone="z1", stay_in_zone=True)
    assert set(picks(nodes)) == {"a1:1", "a3:1", "a5:1"}
    refuse(nodes, "a1:1", "a3:1")
    assert set(picks(nodes)) == {"a5:1"}
    refuse(nodes, "a5:1")
    assert set(picks(nodes)) == {"a2:1", "a4:1"}
    assert len(picks(nodes_of(members=3, zone="elsewhere", stay_in_zone=True))) == 3


def test_discovery_tries_every_address_starting_with_the_healthy_ones() -> None:
    nodes = nodes_of("name:1")
    refuse(nodes, "a2:1")
    order = list(nodes.each())
    assert sorted(order) == ["a1:1", "a2:1", "a3:1", "name:1"] and set(order[:2]) == {"a1:1", "a3:1"}


def test_unreachable_nodes_are_reported_only_after_all_have_failed() -> None:
    nodes = nodes_of("a1:1", "a2:1", members=0)
    refuse(nodes, "a1:1")
    assert nodes.unreachable == {}, "the other has not been tried"
    refuse(nodes, "a2:1")
    assert set(nodes.unreachable) == {"a1:1", "a2:1"}
