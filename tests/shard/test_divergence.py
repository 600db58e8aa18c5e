"""A digest is judged as soon as a majority is available to compare it with."""

from __future__ import annotations

from itertools import permutations

import pytest

from ostraka_server.shard.divergence import DigestCheck, Mismatch
from tests.shard.script import new_group


@pytest.mark.parametrize("order", list(permutations(("n1", "n2", "n3"))), ids="-".join)
def test_a_complete_round_is_judged_even_if_the_next_one_starts_before_the_periodic_comparison(order):
    check = DigestCheck(new_group())
    for node in order:
        check.add(node, 10, b"wrong" if node == "n3" else b"right", 0.0)
    check.add("n3", 20, b"still wrong", 0.0)
    check.compare(0.0)
    assert check.mismatches == {"n3": Mismatch(10, is_outvoted=True)}
    assert check.verified_slot == 10
