"""Moves of replicas do not work against the preferred zone for leaders."""

import pytest

from ostraka_server.rules.placement.changes import Rejection
from tests.server.rules.placement.model import Model

SHARDS = 8


def preferring(zone: str, zones: str) -> Model:
    model = Model(len(zones), SHARDS, zones, factor=3)
    model.store(model.changes.prefer_leaders([zone]))
    model.settle()
    return model


def test_a_new_node_in_the_preferred_zone_gets_its_share() -> None:
    model = preferring("a", "abc")
    model.add("n4", zone="a")
    model.settle()
    assert model.replicas() == {"n1": SHARDS // 2, "n2": SHARDS, "n3": SHARDS, "n4": SHARDS // 2}


def test_balancing_leaves_a_replica_in_the_preferred_zone() -> None:
    model = preferring("a", "abc")
    model.add("n4", zone="d")
    model.settle()
    assert model.replicas()["n1"] == SHARDS
    assert model.replicas()["n4"] >= SHARDS // 2


def test_a_lower_factor_leaves_a_replica_in_the_preferred_zone() -> None:
    assert preferring("e", "abcde").replicas()["n5"] == SHARDS


def test_the_replicas_of_a_removed_node_stay_in_the_preferred_zone() -> None:
    model = preferring("a", "abcda")
    model.store(model.changes.remove(["n1"]))
    model.settle()
    assert model.replicas()["n5"] == SHARDS


def test_a_cluster_without_zones_names_the_missing_setting() -> None:
    with pytest.raises(Rejection, match="give each node the setting `zone`"):
        Model().changes.prefer_leaders(["a"])
