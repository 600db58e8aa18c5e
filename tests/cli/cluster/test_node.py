"""The `node` commands, run with the real SDK against an in-memory cluster."""

import json
import signal
from collections.abc import Callable

import pytest

from ostraka.errors import Status, to_wire
from ostraka.v1.cluster_pb2 import Node
from ostraka.v1.common_pb2 import CHANGE_REJECTED
from ostraka_cli.app import run
from tests.cli.fakes import Outcome, Runner
from tests.cli.scripted_cluster import session_of
from tests.rigs.transport.cluster import FakeCluster

type NodeCommand = Callable[..., Outcome]


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster(4, has_membership=True)


@pytest.fixture
def node(
    cluster: FakeCluster, capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> NodeCommand:
    monkeypatch.setattr("ostraka._core.calls.changes.POLL_INTERVAL_S", 0.001)
    return lambda *arguments: Outcome(run(["node", *arguments], session_of(cluster)), *capfdbinary.readouterr())


def test_replace_shows_its_plan_and_waits_for_the_removal(node: NodeCommand, cluster: FakeCluster) -> None:
    outcome = node("replace", "n2", "n5")
    assert outcome.code == 0
    assert outcome.err.startswith(b"Starting to replace n2 with n5.\n  shard 1: n2 -> n5\n")
    assert outcome.out.startswith(b"n5 has replaced n2, whose data directory can be deleted; the cluster has 4 nodes")
    assert cluster.membership.entry("n2").state == Node.REMOVED


def test_a_node_that_is_still_leaving_is_not_counted(node: NodeCommand, cluster: FakeCluster) -> None:
    cluster.membership.entry("n2").state = Node.LEAVING
    outcome = node("add", "n5")
    assert b"the cluster has 4 nodes" in outcome.out
    assert outcome.out.endswith(b", and n2 is still leaving\n")


def test_several_nodes_are_checked_and_then_added(node: NodeCommand, cluster: FakeCluster) -> None:
    outcome = node("add", "n5", "n6")
    assert (
        outcome.out == b"n5, n6 are active; n5 stores 0 of 1 shard, n6 stores 0 of 1 shard; the cluster has 6 nodes\n"
    )
    requests = [(each.node, each.dry_run) for each in cluster.membership.requests]
    assert requests == [("n5", True), ("n6", True), ("n5", False), ("n6", False)]
    assert cluster.membership.entry("n5").copies == cluster.membership.entry("n6").copies == 2


@pytest.mark.parametrize(("fails_at", "code", "nodes"), [(2, 4, 4), (4, 5, 5)])
def test_the_exit_code_shows_whether_some_of_several_nodes_were_added(
    node: NodeCommand, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, fails_at: int, code: int, nodes: int
) -> None:
    async def unary(address: str, method: str, request: bytes, timeout: float) -> bytes:
        if len(cluster.membership.requests) == fails_at - 1:
            cluster.membership.errors = [
                to_wire(Status.FAILED_PRECONDITION, "n6 is not pending", reason=CHANGE_REJECTED)
            ]
        return await FakeCluster.unary(cluster, address, method, request, timeout)

    monkeypatch.setattr(cluster, "unary", unary)
    outcome = node("add", "n5", "n6")
    assert (outcome.code, len(cluster.membership.report.nodes)) == (code, nodes)
    assert b"n6 is not pending" in outcome.err


def test_json_has_the_ids_as_text_and_shows_whether_the_change_is_complete(node: NodeCommand) -> None:
    added = json.loads(node("add", "n5", "--json").out)
    assert (added["joining"], added["changed"], added["complete"]) == (["0000000000000005"], True, True)
    removed = json.loads(node("remove", "n4", "n5", "--no-wait", "--json").out)
    assert (len(removed["leaving"]), len(removed["moves"]), removed["complete"]) == (2, 2, False)


def test_a_dry_run_and_a_cancellation_are_passed_on(node: NodeCommand, cluster: FakeCluster) -> None:
    outcome = node("remove", "n4", "--cancel", "--dry-run")
    assert outcome == (0, b"dry run: would cancel the removal of n4\n  no replicas move\n", b"")
    assert [(each.dry_run, each.cancel) for each in cluster.membership.requests] == [(True, True)]


def test_a_rejection_exits_with_4_and_shows_the_remedy(node: NodeCommand, cluster: FakeCluster) -> None:
    cluster.membership.errors = [to_wire(Status.FAILED_PRECONDITION, "start it with --join", reason=CHANGE_REJECTED)]
    outcome = node("add", "n5")
    assert (outcome.code, outcome.out) == (4, b"")
    assert b"start it with --join" in outcome.err


def test_a_wait_that_times_out_exits_with_5(node: NodeCommand, cluster: FakeCluster) -> None:
    cluster.membership.is_blocked = True
    outcome = node("remove", "n4", "--wait-timeout", "50ms")
    assert (outcome.code, outcome.out) == (5, b"")
    assert b"Repeating the request resumes the change" in outcome.err


def test_ctrl_c_explains_how_to_resume(
    node: NodeCommand, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.membership, "_advance", lambda: signal.raise_signal(signal.SIGINT))
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        outcome = node("replace", "n2", "n5")
    finally:
        signal.signal(signal.SIGINT, previous)
    assert (outcome.code, outcome.out) == (130, b"")
    assert b"The change continues in the cluster. To follow it again, run `ostraka node replace n2 n5`." in outcome.err
    assert len(cluster.membership.requests) == 1


@pytest.mark.parametrize(
    "arguments",
    [("add", ""), ("add", "\udcff"), ("remove",), ("remove", "n1,n2"), ("add", "n5", "--no-wait", "--wait-timeout=1")],
)
def test_invalid_arguments_send_nothing(node: NodeCommand, cluster: FakeCluster, arguments: tuple[str]) -> None:
    assert node(*arguments).code == 2
    assert not cluster.membership.requests


def test_list_shows_what_each_node_waits_for(node: NodeCommand, cluster: FakeCluster) -> None:
    cluster.membership.is_blocked = True
    node("replace", "n2", "n5", "--no-wait")
    cluster.membership.entry("n2").successor = cluster.membership.entry("n5").id
    cluster.membership.report.moves[0].blocked = True
    for name, problem in (("n3", ""), ("n6", ""), ("n7", "its release is too old\x1b")):
        cluster.membership.report.nodes.add(node=name, state=Node.PENDING, problem=problem)
    (
        cluster.membership.entry("n1").drained,
        cluster.membership.entry("n1").drain_left_ms,
        cluster.membership.entry("n4").dead,
    ) = True, 600_000, True
    outcome = node("list")
    lines = outcome.out.decode().splitlines()
    assert [line[lines[0].index("NOTE") :] for line in lines[1:9]] == [
        *("is drained for another 10 min", "is being replaced by n5", ""),
        "is dead: restart it, or run `ostraka node remove n4` or `ostraka node replace n4`",
        "is catching up: 0 of 2 groups",
        "waits for `ostraka node replace n3`",
        "waits for `ostraka node add n6`",
        "cannot be admitted: its release is too old\\x1b",
    ]
    assert outcome.err == b"The cluster has 1 move to do (1 blocked); see `ostraka placement`.\n"
    listed = json.loads(node("list", "--json").out)["nodes"]
    assert [(each["state"], each["successor"]) for each in listed[:2]] == [("active", None), ("leaving", f"{5:016x}")]


def test_a_drain_waits_for_the_leaders_and_reports_when_it_ends(node: NodeCommand, cluster: FakeCluster) -> None:
    outcome = node("drain", "n1", "--for", "20min")
    ending = b"the drain ends in 20 min, or with `ostraka node undrain n1`\n"
    assert outcome == (0, b"n1 leads no shard and can be stopped; " + ending, b"")
    assert not cluster.membership.entry("n1").leads_system_group
    cluster.membership.report.moves.add(shard=1, from_nodes=["n1"], to_nodes=["n4"])
    cluster.membership.is_blocked = True
    assert node("undrain", "n1") == (0, b"n1 is not drained and can lead shards\n", b"")
    assert not cluster.membership.entry("n1").drained
    assert [node("drain", "n1", "--for", each).code for each in ("0", "400d", "soon")] == [2, 2, 2]


def test_an_upgrade_can_be_finished_without_dead_nodes(ostraka: Runner) -> None:
    assert ostraka("upgrade", "--without", "n3").code == 2
    assert ostraka("upgrade", "--finish", "--without", "n3", "--without", "n4").code == 0
    assert ostraka.client.calls == [("finish_upgrade", "n3", "n4"), ("close",)]
