"""Which nodes a client asks, and how it treats those that fail."""

from __future__ import annotations

import random
from collections import Counter

from ostraka._routing.nodes import EJECTION, SILENT_S, Nodes
from ostraka._routing.policies import policy
from ostraka.v1.cluster_pb2 import Member

MEMBERS = [Member(node=f"n{i}", client_address=f"a{i}:1", zone=f"z{i % 2}") for i in range(1, 6)]


def nodes_of(*seeds: str, members: int = 3, seed: int = 1, **options: object) -> Nodes:
    rng = random.Random(seed)
    nodes = Nodes(seeds or ("a1:1",), policy("round_robin", rng), rng, weights={}, **options)
    if members:
        nodes.learn(MEMBERS[:members])
    return nodes


def asked(nodes: Nodes, count: int = 30) -> Counter[str]:
    return Counter(nodes.pick(0.0).address for _ in range(count))


def refuse(nodes: Nodes, *addresses: str, now: float = 0.0) -> None:
    for address in addresses:
        nodes.eject(address, now, "refused", reachable=False)


def until_probed(nodes: Nodes, now: float) -> float:
    """When the next probe is due, from `now` on."""
    while nodes.next_probe(now) is None:
        now += 0.01
    return now


def test_members_take_the_place_of_the_addresses_that_were_given() -> None:
    nodes = nodes_of("name:1", "a1:1", members=0)
    assert asked(nodes) == {"name:1": 15, "a1:1": 15}
    nodes.learn(MEMBERS[:3])
    assert asked(nodes) == {"a1:1": 10, "a2:1": 10, "a3:1": 10}


def test_the_addresses_that_were_given_are_asked_when_no_member_can_be_reached() -> None:
    nodes = nodes_of("name:1")
    refuse(nodes, "a1:1", "a2:1")
    assert asked(nodes) == {"a3:1": 30}
    refuse(nodes, "a3:1")
    assert asked(nodes) == {"name:1": 30}
    refuse(nodes, "name:1")
    assert len(asked(nodes)) == 4, "all of them, where none is well"


def test_an_ejected_node_gets_nothing_until_it_has_answered() -> None:
    nodes = nodes_of()
    refuse(nodes, "a2:1")
    assert "a2:1" not in asked(nodes) and not nodes.all_healthy
    assert nodes.next_probe(0.0) is None
    now = until_probed(nodes, 0.0)
    assert nodes.next_probe(now) is None, "one probe at a time"
    assert "a2:1" not in asked(nodes)
    nodes.reached("a2:1")
    assert nodes.all_healthy and asked(nodes)["a2:1"] == 10


def test_probes_come_ever_later_and_calls_that_fail_together_count_once() -> None:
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


def test_a_node_that_is_down_for_years_is_probed_all_the_time() -> None:
    nodes, now = nodes_of(), 0.0
    for _ in range(2000):
        refuse(nodes, "a2:1", now=now)
        now += 2 * EJECTION.max_s
        assert nodes.next_probe(now) == "a2:1"


def test_clients_do_not_come_back_together() -> None:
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
            assert not nodes.is_ejected(endpoint.address), "not for so short a silence"
            nodes.eject_if_silent(endpoint, SILENT_S)
        assert sum(each.state == "ejected" for each in nodes.snapshot(0.0)) == most


def test_another_is_asked_where_there_is_one_also_outside_of_the_zone() -> None:
    nodes = nodes_of(zone="z0", stay_in_zone=True)
    first = nodes.at("a2:1")
    assert set(asked(nodes)) == {"a2:1"}
    assert {nodes.another({first}).address for _ in range(20)} == {"a1:1", "a3:1"}
    refuse(nodes, "a1:1")
    assert nodes.another({first}).address == "a3:1"
    assert nodes.another({first, nodes.at("a3:1")}) is None


def test_what_was_learned_goes_with_the_node_not_with_its_address() -> None:
    nodes = Nodes(["name:1"], policy("round_robin", random.Random(1)), random.Random(1), weights={"name:1": 4})
    nodes.learn(MEMBERS[:3])
    assert nodes.unidentified == ["name:1"]
    nodes.identify("name:1", "n2")
    assert nodes.unidentified == [] and nodes.at("a2:1").weight == 4
    refuse(nodes, "a2:1")
    nodes.learn([MEMBERS[0], Member(node="n2", client_address="new:1"), MEMBERS[2]])
    assert nodes.at("new:1").weight == 4 and nodes.all_healthy


def test_the_zone_is_left_only_when_nobody_there_is_well() -> None:
    nodes = nodes_of(members=5, zone="z1", stay_in_zone=True)
    assert set(asked(nodes)) == {"a1:1", "a3:1", "a5:1"}
    refuse(nodes, "a1:1", "a3:1")
    assert set(asked(nodes)) == {"a5:1"}
    refuse(nodes, "a5:1")
    assert set(asked(nodes)) == {"a2:1", "a4:1"}
    assert len(asked(nodes_of(members=3, zone="elsewhere", stay_in_zone=True))) == 3


def test_every_address_is_tried_for_news_those_that_are_well_first() -> None:
    nodes = nodes_of("name:1")
    refuse(nodes, "a2:1")
    order = list(nodes.each())
    assert sorted(order) == ["a1:1", "a2:1", "a3:1", "name:1"] and set(order[:2]) == {"a1:1", "a3:1"}


def test_why_no_node_can_be_reached() -> None:
    nodes = nodes_of("a1:1", "a2:1", members=0)
    refuse(nodes, "a1:1")
    assert nodes.unreachable == {}, "the other has not been tried"
    refuse(nodes, "a2:1")
    assert set(nodes.unreachable) == {"a1:1", "a2:1"}
