"""A digest is judged as soon as a majority is available to compare it with."""

from itertools import permutations

import pytest

from ostraka_server.replica.shard.divergence import DigestCheck, Mismatch
from tests.server.replica.shard.script import new_group


@pytest.mark.parametrize("order", list(permutations(("n1", "n2", "n3"))), ids="-".join)
def test_a_complete_round_is_judged_even_if_the_next_one_starts_before_the_periodic_comparison(order):
    check = DigestCheck(new_group())
    for node in order:
        check.add(node, 10, b"wrong" if node == "n3" else b"right", 0.0)
    check.add("n3", 20, b"still wrong", 0.0)
    check.compare(0.0)
    assert check.mismatches == {"n3": Mismatch(10, is_outvoted=True)}
    assert check.verified_slot == 10


def test_learners_are_judged_but_do_not_outvote_voters():
    group = new_group()
    group.names = {**group.voters, 4: "n4", 5: "n5"}
    group.set_peers((4, 5))
    check = DigestCheck(group)
    for node in ("n4", "n5", "n3", "n2", "n1"):
        check.add(node, 10, b"right" if node in ("n1", "n2") else b"wrong", 0.0)
    assert check.mismatches.keys() == {"n3", "n4", "n5"}


def test_the_mismatch_of_a_removed_node_is_forgotten():
    group = new_group()
    check = DigestCheck(group)
    for node in ("n1", "n2", "n3"):
        check.add(node, 10, b"wrong" if node == "n3" else b"right", 0.0)
    group.names = {1: "n1", 2: "n2"}
    check.compare(0.0)
    assert (check.mismatches, check.nodes) == ({}, ["n1", "n2"])
