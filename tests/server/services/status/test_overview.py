"""The data of the status page is current, for this node and for the others."""

import asyncio
import json
from typing import Any

import pytest

from ostraka.v1 import kv_pb2, lock_pb2
from ostraka.v1.cluster_pb2 import CallSample, StatusResponse
from ostraka.v1.exchange_pb2 import Command, Error
from ostraka_server.base.levels import HIGHEST
from ostraka_server.routing.gateway.routing import Shard, ShardDescriptor
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.membership.directory import Contact, NodeRecord
from ostraka_server.rules.membership.roster import Applicant
from ostraka_server.services.cluster.survey import STARTING_S
from ostraka_server.services.status.overview import POLL_SHARED_S, Overview, printable
from tests.rigs.node.metered import MeteredNode
from tests.rigs.transport.recording import Wire

HARMFUL = b"<script>alert(1)</script>\x1b[31m\n\xff"


def document(node: MeteredNode) -> Any:
    """Return the status page's data as the browser receives it."""
    overview = Overview(node.status, Wire(), node.clock)
    return json.loads(json.dumps(asyncio.run(overview.document())))


@pytest.mark.deep
def test_a_cluster_that_serves_has_no_problems() -> None:
    node = MeteredNode()
    node.serve()
    node.samples.append(CallSample(length_ms=5000, answered=10, p99_ms=1.5))
    found = document(node)
    assert found["problems"] == []
    (only,) = found["nodes"]
    assert (only["node"], only["state"], only["leads"], only["shards"]) == ("n1", "serving", 1, 1)
    assert only["samples"][0]["calls_per_s"] == 2
    (shard,) = found["shards"]
    assert (shard["leader"], shard["start"], shard["behind"]) == ("n1", "", {"n1": 0})


def with_a_second_node(node: MeteredNode, wire: Wire) -> Overview:
    """Return an overview of a cluster that also has the node n2, whose responses come from `wire`."""
    node.roster.adopt(node.roster.directory.with_nodes(NodeRecord(21, 20, "n2", Contact("h:5", "h:6"))))
    node.peers.is_reachable = node.peers.hears = lambda node: True
    return Overview(node.status, wire, node.clock)


@pytest.mark.deep
def test_the_first_request_after_a_pause_reports_the_current_state() -> None:
    silent = (
        "n2 does not respond at h:6: the request of n1 failed or timed out. It has no replicas, so no quorum depends "
        "on it. Start it, or run `ostraka node replace` after a permanent loss."
    )

    async def visit() -> None:
        for response, state, problems in [
            (StatusResponse(ready=True).SerializeToString(), "serving", []),
            (Error(code=4, message="timed out"), "silent", [silent]),
            (
                StatusResponse(ready=False).SerializeToString(),
                "starting",
                ["n2 is not ready, because it is copying data. It has no replicas, so no quorum depends on it."],
            ),
        ]:
            wire.response = response
            found = await overview.document()
            assert (found["nodes"][1]["state"], found["problems"]) == (state, problems)
            node.clock.advance(POLL_SHARED_S)

    node, wire = MeteredNode(), Wire()
    node.serve()
    overview = with_a_second_node(node, wire)
    asyncio.run(visit())


@pytest.mark.deep
def test_concurrent_requests_share_one_poll_even_if_the_first_is_cancelled() -> None:
    async def visit() -> None:
        first, *others = (asyncio.create_task(overview.document()) for _ in range(5))
        asyncio.get_running_loop().call_soon(first.cancel)
        assert [found["problems"] for found in await asyncio.gather(*others)] == [[]] * 4
        assert first.cancelled()

    node, wire = MeteredNode(), Wire()
    node.serve()
    wire.response = StatusResponse(ready=True).SerializeToString()
    overview = with_a_second_node(node, wire)
    asyncio.run(visit())
    assert len(wire.calls) == 1


@pytest.mark.deep
def test_pending_nodes_voters_and_blocked_moves_are_shown_and_counted() -> None:
    node = MeteredNode()
    node.serve()
    node.roster.adopt(node.roster.directory.with_nodes(NodeRecord(21, 20, "n2"), NodeRecord(31, 30, "n3")))
    node.roster.applicants["n4"] = Applicant(NodeRecord(41, 40, "n4"), "its release is too old")
    assert "is starting" in document(node)["moves"][1]["waits_for"]
    node.clock.advance(STARTING_S)
    found = document(node)
    assert [(each["membership"], each["votes"]) for each in found["nodes"]] == [("active", 2), *[("active", 0)] * 2]
    assert [(each["node"], each["problem"]) for each in found["pending"]] == [("n4", "its release is too old")]
    assert found["shards"][0]["voters"] == ["n1"]
    assert [(move["shard"], move["state"]) for move in found["moves"]] == [(0, "blocked"), (1, "blocked")]
    assert "node n2 is unreachable" in found["moves"][1]["waits_for"]
    assert [node.value("ostraka_nodes", state=state) for state in ("pending", "active", "leaving")] == [1, 3, 0]
    assert (node.value("ostraka_moves"), node.value("ostraka_moves_blocked")) == (2, 2)
    assert node.group_values("ostraka_group_", "voters", "live_voters") == {"voters": 1, "live_voters": 1}


@pytest.mark.deep
def test_a_connected_node_that_stays_silent_after_its_start_is_unreachable() -> None:
    node = MeteredNode()
    node.serve()
    with_a_second_node(node, Wire())
    assert (finish(node.status.nodes()).nodes[1].reachable, finish(node.status.nodes()).settled) == (True, False)
    node.clock.advance(STARTING_S)
    assert not finish(node.status.nodes()).nodes[1].reachable


@pytest.mark.deep
@pytest.mark.parametrize(("cluster", "state"), [(0, "has not formed or joined a cluster yet"), (7, "is starting")])
def test_a_node_that_does_not_serve_yet_says_why(monkeypatch: pytest.MonkeyPatch, cluster: int, state: str) -> None:
    monkeypatch.setattr("ostraka_server.services.status.node_status.cluster_id", lambda members: cluster)
    found = document(MeteredNode())
    assert found["problems"][0].startswith(f"n1 {state}, so it does not know") and found["is_starting"]
    assert found["shards"] == []


@pytest.mark.deep
def test_locks_are_shown_with_their_holders_and_queues_and_names_stay_text() -> None:
    node = MeteredNode()
    node.serve()
    node.group.proposer.raise_level(HIGHEST)
    node.iterate()
    by = lock_pb2.LockClient(host="db1", pid=7, label="nightly \x1b[1m")
    for owner in (1, 2, 3):
        wanted = Command(acquire=lock_pb2.AcquireRequest(name=HARMFUL, owner=owner, ttl_ms=60_000, by=by))
        node.gateway.submit(wanted.SerializeToString(), 1000, lambda reply: None)
    node.iterate()
    node.execute(Command(put=kv_pb2.PutRequest(key=b"k")))
    locks = document(node)["locks"]
    assert (locks["held"], locks["waiting"]) == (1, 2)
    assert [each.waiters for each in finish(node.status.report_in_steps(with_samples=True)).locks] == [2]
    (lock,) = locks["list"]
    assert lock["name"] == r"<script>alert(1)</script>\x1b[31m\n\xff"
    assert (lock["holder"], lock["waiting"]) == (r"db1:7 nightly \x1b[1m", 2)


@pytest.mark.parametrize(
    ("data", "text"), [(b"", ""), ("Zürich ✓".encode(), "Zürich ✓"), ("a\u202eb".encode(), r"a\u202eb")]
)
def test_invisible_characters_are_escaped(data: bytes, text: str) -> None:
    assert printable(data) == text


@pytest.mark.deep
def test_longest_held_lock_comes_first_among_those_without_waiters() -> None:
    node = MeteredNode()
    node.serve()
    node.group.proposer.raise_level(HIGHEST)
    node.iterate()
    for owner, name in enumerate((b"old", b"young"), 1):
        node.execute(Command(acquire=lock_pb2.AcquireRequest(name=name, owner=owner, ttl_ms=600_000)))
        node.clock.advance(5.0)
    (first,) = node.group.machine.lessor.locks.most_contended(1)
    assert first.name == b"old"


@pytest.mark.deep
def test_the_locks_of_remote_shards_come_from_their_leaders_and_omitted_shards_are_counted() -> None:
    node, wire = MeteredNode(), Wire()
    node.serve()
    node.replicas.local.table.update(
        ShardDescriptor(Shard(2, 2, b"g", b""), 1, ("n2",), "n2"), ShardDescriptor(Shard(3, 3, b"p", b""), 1, ("n3",))
    )
    roles = {1: "leader", 2: "leader", 3: "learner"}  # Shard 1 is local, so it must not be counted twice.
    wire.response = StatusResponse(
        replicas=[{"group": n, "shard": n, "role": roles[n], "locks_held": 7, "lock_waiters": 2} for n in roles],
        locks=[{"name": b"a", "shard": 1}, {"name": b"h", "shard": 2, "holder": "db1:7"}],
    ).SerializeToString()
    found = asyncio.run(with_a_second_node(node, wire).document())
    listed = [{"name": "h", "id": "h", "holder": "db1:7", "held_ms": 0, "waiting": 0}]
    assert found["locks"] == {"held": 7, "waiting": 2, "unknown_shards": 1, "list": listed}
    assert found["transactions"]["unknown_shards"] == 1
    assert [shard["behind"] for shard in found["shards"]] == [{"n1": 0}, {"n2": 0}, {"n3": None}]
