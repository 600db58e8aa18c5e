"""One rank orders the voters of a group by their fitness, speed, zone and distance."""

import pytest

from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.rules.membership.distances import ShortestRoundTrips
from ostraka_server.rules.membership.successors import Candidate, Ranking
from ostraka_server.wire.membership_pb2 import Notices


def on_a_line(*positions_ms):
    voters = []
    for node, own in enumerate(positions_ms, 1):
        round_trips = {other: 1000 * abs(own - its) for other, its in enumerate(positions_ms, 1) if other != node}
        notices = Notices(free_bytes=1, round_trip_us=round_trips)
        voters.append(Candidate(NodeRecord(node, 100 + node, f"n{node}"), f"z{node}", notices, None))
    return voters


def ranks(voters, leader=1, zones=()):
    directory = Directory(1, tuple(each.node for each in voters), len(voters), leader_zones=zones)
    return Ranking(directory, voters, leader).ranks


@pytest.mark.parametrize(
    ("near_ms", "far_ms", "receives", "keeps"),
    [
        (2, 80, False, False),
        (1, 10, True, True),
        (1, 12, False, True),
        (1, 22, False, False),
        (60, 89, True, True),
        (60, 119, False, True),
        (60, 121, False, False),
    ],
)
def test_distance_needs_a_ratio_and_a_margin_that_are_higher_for_the_leader(near_ms, far_ms, receives, keeps):
    voters = on_a_line(0, near_ms, near_ms + far_ms)
    assert ranks(voters)[3].is_distant is not receives
    assert ranks(voters, leader=3)[3].is_distant is not keeps


def test_a_neighbor_does_not_help_unless_it_completes_a_quorum():
    assert [node for node, rank in ranks(on_a_line(0, 1, 2, 80, 81)).items() if rank.is_distant] == [4, 5]


def test_a_node_that_publishes_nothing_is_near_and_makes_no_other_distant():
    voters = on_a_line(0, 80, 400)
    voters[2].notices.ClearField("round_trip_us")
    assert not any(rank.is_distant for rank in ranks(voters).values())


def test_a_leader_is_not_distant_if_no_nearer_voter_can_lead():
    voters = on_a_line(0, 2, 80)
    voters[0].notices.is_slow = True
    voters[1].notices.free_bytes = 0
    assert not ranks(voters, leader=3)[3].is_distant


def test_the_order_is_preferred_then_near_then_distant_then_slow_then_unfit():
    voters = on_a_line(0, 1, 80, 2, 200)
    voters[0].notices.free_bytes = 0
    voters[1].notices.is_slow = True
    ranked = ranks(voters, zones=("z1", "z2", "z5"))
    assert sorted(ranked, key=ranked.get) == [5, 4, 3, 2, 1]
    assert not ranked[5].is_distant


def test_a_longer_round_trip_counts_only_after_ten_minutes_and_a_shorter_one_immediately():
    measured = {"n2": 0.002}
    shortest = ShortestRoundTrips(measured.get)
    nodes = [each.node for each in on_a_line(0, 0)]
    assert shortest.measure(nodes, 0.0) == {2: 2000}

    measured["n2"] = 0.08
    assert shortest.measure(nodes, 599.0) == {2: 2000}
    assert shortest.measure(nodes, 600.0) == {2: 80_000}

    measured["n2"] = 0.001
    assert shortest.measure(nodes, 601.0) == {2: 1000}
