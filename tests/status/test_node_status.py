"""A starting node is healthy only once it is ready. Later, a failed shard does not make it unhealthy."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.machine.txn.staging import Commit
from ostraka_server.membership.directory import NodeRecord, State
from ostraka_server.status.node_status import STARTUP_S
from tests.metered_node import MeteredNode


def test_a_shard_that_fails_after_startup_does_not_make_the_node_unhealthy() -> None:
    node = MeteredNode()
    assert not node.status.is_healthy()
    node.serve()
    assert node.status.is_healthy()
    node.group.applier.lose()
    assert not node.status.ready
    assert node.status.is_healthy()


def test_a_starting_node_waits_for_its_shards_for_a_limited_time() -> None:
    node = MeteredNode()
    node.serve()
    node.group.applier.lose()
    assert not node.status.is_healthy()
    node.clock.advance(STARTUP_S)
    assert node.status.is_healthy()


def test_a_replacement_is_not_ready_until_the_node_that_it_replaces_is_removed() -> None:
    node = MeteredNode()
    node.serve()
    roster = node.status.roster
    old = NodeRecord(98, 99, roster.own.name, state=State.LEAVING, successor=roster.own.id)
    roster.directory = roster.directory.with_nodes(old)
    assert not node.status.ready
    assert f"taking over the votes of the former {old.name}" in node.status.peer_problems()[0]
    roster.directory = roster.directory.with_nodes(replace(old, state=State.REMOVED))
    assert node.status.ready


def test_members_include_the_replicas_of_shards_that_splits_created() -> None:
    node = MeteredNode()
    node.serve()
    (before,) = node.status.members
    node.replicas.groups[5] = node.group  # A new shard has the replica IDs of its parent.
    (after,) = node.status.members
    assert [(each.group, each.replica) for each in after.replicas] == [(0, 1), (1, 11), (5, 11)]
    assert after.replicas[:2] == before.replicas[:]


def test_the_age_of_a_new_transaction_is_zero_although_the_clock_advances_during_the_request(monkeypatch) -> None:
    node = MeteredNode()
    node.serve()
    resolver = node.status.serving().transactions._resolver
    monkeypatch.setattr(resolver, "_led_groups", lambda: [node.group])
    node.group.machine.staging.commits[b"attempt"] = Commit(Attempt(group=1, number=1), [])
    readings = count(node.clock.now())
    monkeypatch.setattr(node.clock, "now", lambda: next(readings))
    assert [each.age_ms for each in node.status.report().transactions] == [0]
