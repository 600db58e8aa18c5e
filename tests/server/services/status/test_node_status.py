"""A starting node is healthy only once it is ready. Later, a failed shard does not make it unhealthy."""

from dataclasses import replace
from itertools import count

import pytest

from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.routing.gateway.routing import Shard, ShardDescriptor
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.machine.txn.staging import Commit
from ostraka_server.rules.membership.directory import NodeRecord, State
from ostraka_server.services.status import node_status, readiness
from ostraka_server.services.status.node_status import STARTUP_S
from ostraka_server.wire.replica_pb2 import Report
from tests.rigs.node.metered import MeteredNode


@pytest.mark.deep
def test_a_shard_that_fails_after_startup_does_not_make_the_node_unhealthy() -> None:
    node = MeteredNode()
    assert not node.status.is_healthy()
    node.serve()
    assert node.status.is_healthy()
    node.group.applier.lose()
    assert not node.status.ready
    assert node.status.is_healthy()


@pytest.mark.deep
def test_a_starting_node_waits_for_its_shards_for_a_limited_time() -> None:
    node = MeteredNode()
    node.serve()
    node.group.applier.lose()
    assert not node.status.is_healthy()
    node.clock.advance(STARTUP_S)
    assert node.status.is_healthy()


@pytest.mark.deep
def test_a_replacement_is_not_ready_until_the_node_that_it_replaces_is_removed() -> None:
    node = MeteredNode()
    node.serve()
    roster = node.status.roster
    old = NodeRecord(98, 99, roster.own.name, state=State.LEAVING, successor=roster.own.id)
    roster.directory = roster.directory.with_nodes(old)
    assert not node.status.ready
    assert f"taking over the votes of the former {old.name}" in node.status.problems()[0]
    roster.directory = roster.directory.with_nodes(replace(old, state=State.REMOVED))
    assert node.status.ready


def with_remote_shard(node: MeteredNode, leader: str | None, voters: tuple[str, ...] = ("n2", "n3", "n4")) -> None:
    """Add shard 5 to the routing table, without a replica on this node."""
    node.replicas.local.table.update(ShardDescriptor(Shard(5, 5, b"m", b""), 2, voters, leader, feature_level=10))


@pytest.mark.deep
def test_a_starting_node_waits_for_the_leaders_of_remote_shards_but_does_not_depend_on_them_later() -> None:
    node = MeteredNode()
    node.serve()
    with_remote_shard(node, None)
    assert node.status.problems() == ["shard 5: no leader is known here"]
    with_remote_shard(node, "n2")
    assert node.status.ready
    with_remote_shard(node, None)
    assert node.status.ready
    assert (node.value("ostraka_shards"), node.value("ostraka_shards_without_leader")) == (2, 1)


@pytest.mark.deep
def test_a_node_that_starts_while_a_remote_shard_is_down_becomes_ready_after_a_limited_time() -> None:
    node = MeteredNode()
    node.serve()
    with_remote_shard(node, None)
    assert not node.status.ready
    node.clock.advance(STARTUP_S)
    assert node.status.ready


@pytest.mark.deep
def test_a_voter_without_its_replica_is_not_ready() -> None:
    node = MeteredNode()
    node.serve()
    with_remote_shard(node, "n2", voters=("n1", "n2", "n3"))
    assert node.status.problems() == ["shard 5: this node is a voter, but has not created its replica yet"]


@pytest.mark.deep
def test_a_copying_learner_does_not_affect_readiness_although_its_outdated_epoch_names_it_as_a_voter() -> None:
    node = MeteredNode()
    node.serve()
    node.group.applier.lose()
    assert (node.status.ready, node.value("ostraka_group_voter", group="1")) == (False, 1)
    node.replicas.local.table.update(ShardDescriptor(Shard(1, 1, b"", b""), 9, ("n2", "n3", "n4"), "n2"))
    assert (node.status.ready, node.value("ostraka_group_voter", group="1")) == (True, 0)
    assert finish(node.status.report_in_steps()).replicas[1].role == "learner"


@pytest.mark.deep
def test_members_and_shards_describe_the_shards_of_other_nodes() -> None:
    node = MeteredNode()
    node.serve()
    node.roster.adopt(node.roster.directory.with_nodes(NodeRecord(21, 20, "n2")))
    with_remote_shard(node, "n2")
    replicas = [[(each.group, each.replica) for each in member.replicas] for member in node.status.members]
    assert replicas == [[(0, 1), (1, 11)], [(0, 20), (5, 21)]]
    remote = node.status.shards().shards[1]
    assert (remote.leader_node, remote.replica_nodes, remote.feature_level) == ("n2", ["n2", "n3", "n4"], 10)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("linked", "relays", "is_healthy"),
    [(2, [], True), (1, [], False), (3, ["n2"], False)],
    ids=["a minority is down", "it is in the minority", "a running node is not linked"],
)
def test_a_node_that_lacks_links_is_healthy_only_if_it_is_not_cut_off(monkeypatch, linked, relays, is_healthy) -> None:
    node = MeteredNode()
    node.serve()
    assert node.status.is_healthy()
    node.roster.adopt(node.roster.directory.with_nodes(*(NodeRecord(n * 10, n * 11, f"n{n}") for n in (2, 3, 4, 5))))
    links = node.status._links
    monkeypatch.setattr(links, "problems", lambda: ["this node has no connection to n5"])
    monkeypatch.setattr(links, "report", lambda: Report(peers=[{"is_linked": True}] * linked))
    monkeypatch.setattr(links, "relays", lambda node: relays)
    assert (node.status.ready, node.status.is_healthy()) == (False, is_healthy)


@pytest.mark.deep
def test_the_age_of_a_new_transaction_is_zero_although_the_clock_advances_during_the_request(monkeypatch) -> None:
    node = MeteredNode()
    node.serve()
    resolver = node.status.serving().transactions._resolver
    monkeypatch.setattr(resolver, "_led_groups", lambda: [node.group])
    node.group.machine.staging.commits[b"attempt"] = Commit(Attempt(group=1, number=1), [])
    readings = count(node.clock.now())
    monkeypatch.setattr(node.clock, "now", lambda: next(readings))
    assert [each.age_ms for each in finish(node.status.report_in_steps()).transactions] == [0]


@pytest.mark.deep
def test_a_deleted_replica_leaves_no_metrics_and_no_status() -> None:
    def series() -> set[str]:
        samples = (sample for family in node.families().values() for sample in family.samples)
        return {sample.name for sample in samples if sample.labels.get("group") == "1"}

    node = MeteredNode()
    node.serve()
    assert {"ostraka_log_base_slot", "ostraka_group_leader", "ostraka_store_bytes"} <= series()
    for replicas in (node.replicas.driver.groups, node.replicas.hosted, node.replicas.digest_checks):
        del replicas[1]
    assert 1 in node.replicas.log.groups  # The log keeps a tombstone.
    assert series() <= {"ostraka_group_voters", "ostraka_group_live_voters"}
    assert [each.group for each in finish(node.status.report_in_steps()).replicas] == [0]


@pytest.mark.deep
def test_a_report_pauses_between_replicas_and_omits_one_that_is_deleted_meanwhile(monkeypatch) -> None:
    monkeypatch.setattr(node_status, "STEP_REPLICAS", 1)
    node = MeteredNode()
    node.serve()
    steps = node.status.report_in_steps()
    next(steps)
    for replicas in (node.replicas.driver.groups, node.replicas.hosted, node.replicas.digest_checks):
        del replicas[1]
    assert [each.group for each in finish(steps).replicas] == [0]


@pytest.mark.deep
def test_the_election_that_follows_a_move_is_tolerated_briefly_but_not_during_startup(monkeypatch) -> None:
    def enter_epoch(epoch: int) -> None:
        node.replicas.local.table.update(ShardDescriptor(Shard(1, 1, b"", b""), epoch, ("n1", "n2", "n3")))

    node = MeteredNode()
    node.serve()
    electing = {node.group}
    monkeypatch.setattr(readiness, "why_not_ready", lambda group: "no leader" if group in electing else None)
    assert not node.status.ready
    enter_epoch(5)
    assert not node.status.ready
    electing.clear()
    assert node.status.ready
    electing.add(node.group)
    assert not node.status.ready
    enter_epoch(6)
    assert node.status.ready
    node.clock.advance(readiness.ELECTION_S)
    enter_epoch(6)
    assert node.status.problems() == ["shard 1: no leader"]
