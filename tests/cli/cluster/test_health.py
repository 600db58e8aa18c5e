"""The verdict of `status` and `health`, and waiting for a healthy cluster."""

import asyncio
import json
from collections.abc import Callable

import pytest

from ostraka._protocol.health.reports import without_remedy
from ostraka._protocol.health.verdict import Health, Verdict
from ostraka.errors import ConnectionLost, InvalidRequest, NodeNotReady, Overloaded
from ostraka.v1.cluster_pb2 import Node, NodesResponse, ReplicaStatus, StatusResponse
from ostraka.v1.common_pb2 import ResponseHeader
from ostraka_cli.cluster.status import LAST_REQUEST_S, POLL_S, check
from ostraka_server.services.status.readiness import Reason, summarize
from tests.cli.fakes import FakeClient, Runner
from tests.rigs.clocks import SkippingClock

LEADERS = {0: "n1", 1: "n1", 2: "n2"}


@pytest.fixture(autouse=True)
def healthy(client: FakeClient) -> None:
    """Set up three ready nodes with two shards. The node n1 responds to the request for the members."""
    client.members_response.header.CopyFrom(ResponseHeader(cluster=9, node="n1"))
    for node in ("n1", "n2", "n3"):
        client.members_response.members.add(node=node, client_address=f"{node}:1", reachable=True)
        client.statuses[f"{node}:1"] = StatusResponse(
            header=ResponseHeader(cluster=9, node=node),
            version="0.4.0",
            uptime_ms=200_000,
            ready=True,
            replicas=[ReplicaStatus(group=shard, shard=shard, leader_node=name) for shard, name in LEADERS.items()],
        )


def forget_leader(client: FakeClient, shard: int) -> None:
    for status in client.statuses.values():
        status.replicas[shard].leader_node = ""


def verdict_of(client: FakeClient) -> Verdict:
    return asyncio.run(check(client, SkippingClock(), 0, 5, pytest.fail))


def test_status_starts_with_the_verdict_and_has_one_row_for_each_node(ostraka: Runner) -> None:
    assert ostraka("status").out.decode().splitlines() == [
        "healthy: 3 of 3 nodes ready, 2 of 2 shards with a leader",
        "",
        "NODE  ADDRESS  STATE  LEADS SHARDS  VERSION  UPTIME",
        "n1    n1:1     ready  1             0.4.0    3 min",
        "n2    n2:1     ready  2             0.4.0    3 min",
        "n3    n3:1     ready  none          0.4.0    3 min",
    ]


def test_a_healthy_cluster_exits_with_0_even_if_a_node_was_drained(ostraka: Runner, client: FakeClient) -> None:
    client.statuses["n3:1"].declines_shards = True
    assert ostraka("health") == (0, b"healthy: 3 of 3 nodes ready, 2 of 2 shards with a leader\n", b"")
    assert json.loads(ostraka("health", "--json").out) == {"health": "healthy", "problems": [], "warnings": []}


def test_a_warning_changes_neither_the_exit_code_nor_the_wait(ostraka, client):
    for status in client.statuses.values():
        status.problems.add(kind="of_a_later_release", warning=True, message="Something needs attention.")
    healthy = b"healthy: 3 of 3 nodes ready, 2 of 2 shards with a leader\n"
    assert ostraka("health", "--wait", "1h") == (0, healthy + b"  - Warning: Something needs attention.\n", b"")
    assert json.loads(ostraka("status", "--json").out)["warnings"] == ["Something needs attention."]


@pytest.mark.parametrize(("kind", "code"), [("would_not_restart", 7), ("certificate_expiring", 0)])
def test_before_a_restart_only_a_node_that_would_not_start_is_a_further_problem(ostraka, client, kind, code):
    client.statuses["n2:1"].problems.add(kind=kind, warning=True, message="n2 needs attention.")
    outcome = ostraka("health", "--before-restart", "--json")
    document = json.loads(outcome.out)
    assert (outcome.code, ostraka("health").code) == (code, 0)
    assert document["problems" if code else "warnings"] == ["n2 needs attention."]
    assert not document["warnings" if code else "problems"]


def test_the_wait_before_a_restart_ends_when_the_node_would_start_again(client: FakeClient) -> None:
    problems, reports = client.statuses["n2:1"].problems, []
    problems.add(kind="would_not_restart", warning=True, message="n2 would not start.")
    clock = SkippingClock(lambda: None, problems.pop)
    assert asyncio.run(check(client, clock, 60, 5, reports.append, before_restart=True)).health is Health.HEALTHY
    assert clock.now() == 2 * POLL_S and [report.problems for report in reports] == [["n2 would not start."]]


def test_a_full_disk_makes_the_cluster_degraded_and_shows_in_the_table(ostraka, client):
    client.statuses["n2:1"].problems.add(kind="disk_full", message="The disk of n2 is full.")
    degraded = b"degraded: 3 of 3 nodes ready, 2 of 2 shards with a leader\n  - The disk of n2 is full.\n"
    assert ostraka("health") == (7, degraded, b"")
    assert b"n2    n2:1     disk full" in ostraka("status").out


@pytest.mark.parametrize(("kind", "lines"), [("verifying", 1), ("disk_hung", 1), ("disk_full", 2)])
def test_a_node_that_reports_why_it_is_not_ready_is_listed_once(ostraka, client, kind, lines):
    client.statuses["n2:1"].ready = False
    client.statuses["n2:1"].problems.add(kind=kind, message="n2 has a problem.")
    summary, *problems = ostraka("health").out.decode().splitlines()
    assert summary == "degraded: 2 of 3 nodes ready, 2 of 2 shards with a leader"
    assert (problems[0], len(problems)) == ("  - n2 has a problem.", lines)


FAULTS: list[tuple[Callable[[FakeClient], object], int, str]] = [
    (lambda c: c.statuses.pop("n3:1"), 7, "n3 does not respond at n3:1: connection refused"),
    (lambda c: setattr(c.statuses["n2:1"], "ready", False), 7, "n2 is not ready"),
    (lambda c: setattr(c.members_response.members[2], "reachable", False), 7, "n3 cannot be reached from n1"),
    (lambda c: setattr(c.statuses["n3:1"].header, "cluster", 8), 7, "n3 is not at n3:1"),
    (lambda c: setattr(c.statuses["n3:1"].header, "node", "n1"), 7, "n3 is not at n3:1"),
    (lambda c: c.statuses["n1:1"].replicas[2].mismatches.add(node="n3", outvoted=True), 7, "shard 2 on n3 has div"),
    (lambda c: c.statuses["n1:1"].replicas[0].mismatches.add(node="n3"), 7, "system group on n3 differs"),
    (lambda c: forget_leader(c, 0), 7, "The system group has no leader"),
    (lambda c: forget_leader(c, 2), 3, "Shard 2 has no leader"),
    (lambda c: [forget_leader(c, shard) for shard in (1, 2)], 3, "Shards 1-2 have no leader"),
]


@pytest.mark.deep
@pytest.mark.parametrize(("fault", "code", "problem"), FAULTS, ids=[problem for *_, problem in FAULTS])
def test_each_fault_changes_the_verdict(ostraka: Runner, client: FakeClient, fault, code: int, problem: str) -> None:
    fault(client)
    health, status = ostraka("health"), ostraka("status")
    word = {7: "degraded", 3: "unavailable"}[code]
    assert (health.code, status.code) == (code, 0)
    assert health.out.startswith(f"{word}: ".encode()) and status.out.startswith(health.out)
    for command in ("health", "status"):
        document = json.loads(ostraka(command, "--json").out)
        assert document["health"] == word
        (reported,) = document["problems"]
        assert problem in reported and reported.encode() in health.out


def test_a_leader_that_only_the_client_cannot_reach_still_counts(ostraka: Runner, client: FakeClient) -> None:
    del client.statuses["n1:1"], client.statuses["n2:1"]
    assert ostraka("health").out.startswith(b"degraded: 1 of 3 nodes ready, 2 of 2 shards with a leader\n")


def test_a_cluster_that_is_being_restored_is_unavailable(ostraka: Runner, client: FakeClient) -> None:
    client.statuses["n2:1"].replicas[2].restoring = "cut 3 of cluster 9"
    outcome = ostraka("health")
    assert outcome.code == 3 and b"A restore of cut 3 of cluster 9 has not finished" in outcome.out
    assert ostraka("status").out.startswith(b"unavailable: 3 of 3 nodes ready, 2 of 2 shards with a leader, being rest")
    client.statuses["n1:1"].replicas[2].applied_slot = 1
    assert ostraka("health").code == 0, "a replica that is further ahead has seen the restore finish"


@pytest.mark.deep
def test_a_leader_in_another_cluster_does_not_count(ostraka: Runner, client: FakeClient) -> None:
    forget_leader(client, 1)
    client.statuses["n3:1"].header.cluster = 8
    client.statuses["n3:1"].replicas[1].leader_node = "n3"
    assert ostraka("health").code == 3


def test_a_cluster_that_is_not_formed_is_unavailable(ostraka: Runner, client: FakeClient) -> None:
    client.statuses = {address: StatusResponse() for address in client.statuses}
    outcome = ostraka("health")
    assert outcome.code == 3
    assert outcome.out.startswith(b"unavailable: 0 of 3 nodes ready, no shard is being served\n")


def test_health_prints_a_verdict_even_if_no_node_responds(ostraka: Runner, client: FakeClient) -> None:
    client.failures = [ConnectionLost("connection refused")]
    outcome = ostraka("health", "--json")
    assert (outcome.code, json.loads(outcome.out)["health"]) == (3, "unavailable")
    assert b"connection refused" in outcome.out


def test_an_error_that_waiting_cannot_fix_ends_the_wait(ostraka: Runner, client: FakeClient) -> None:
    client.failures = [InvalidRequest("no")]
    assert ostraka("health", "--wait", "1h").code == 4


def test_waiting_outlasts_an_outage_and_ends_at_the_first_healthy_check(client: FakeClient) -> None:
    stopped, reports = client.statuses.pop("n3:1"), []
    client.failures = [ConnectionLost("connection refused")] * 2
    clock = SkippingClock(*[lambda: None] * 3, lambda: client.statuses.update({"n3:1": stopped}))
    assert asyncio.run(check(client, clock, 60, 5, reports.append)).health is Health.HEALTHY
    assert clock.now() == 4 * POLL_S
    assert [report.health for report in reports] == [Health.UNAVAILABLE, Health.DEGRADED]


def test_a_leader_transfer_does_not_make_the_cluster_unavailable(client: FakeClient) -> None:
    forget_leader(client, 1)
    assert asyncio.run(check(client, SkippingClock(), 0, 5, pytest.fail)).health is Health.UNAVAILABLE
    clock = SkippingClock(lambda: setattr(client.statuses["n2:1"].replicas[1], "leader_node", "n2"))
    assert asyncio.run(check(client, clock, 0, 5, pytest.fail)).health is Health.HEALTHY


def test_waiting_ends_at_the_deadline_with_the_last_verdict(client: FakeClient) -> None:
    del client.statuses["n3:1"]
    clock = SkippingClock()
    assert asyncio.run(check(client, clock, 10.25, 5, lambda _: None)).health is Health.DEGRADED
    assert clock.now() == 10.25


def test_a_lost_request_for_the_members_does_not_make_a_degraded_cluster_unavailable(client: FakeClient) -> None:
    del client.statuses["n3:1"]
    clock = SkippingClock(lambda: client.failures.append(ConnectionLost("timed out")))
    assert asyncio.run(check(client, clock, POLL_S, 5, lambda _: None)).health is Health.DEGRADED
    assert not client.failures


def test_a_frozen_node_does_not_extend_the_wait_by_a_long_request_timeout(client: FakeClient) -> None:
    clock, respond = SkippingClock(), client.status

    async def status(endpoint: str, *, timeout: float) -> StatusResponse:
        if endpoint == "n3:1":
            await clock.sleep(timeout)
            raise ConnectionLost("timed out")
        return await respond(endpoint)

    client.status = status
    assert asyncio.run(check(client, clock, 10, 600, lambda _: None)).health is Health.DEGRADED
    assert 10 <= clock.now() <= 10 + LAST_REQUEST_S


def test_waiting_reports_its_cause_without_a_terminal(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ostraka_cli.cluster.status.BootClock", SkippingClock)
    client.failures = [ConnectionLost("the node does not use TLS")] * 3
    outcome = ostraka("health", "--wait", "60")
    assert outcome.code == 0 and outcome.out.startswith(b"healthy")
    assert outcome.err.count(b"the node does not use TLS") == 1


@pytest.fixture
def report(client: FakeClient) -> NodesResponse:
    """Make the cluster report that its three nodes vote in all three groups."""
    client.nodes_response = NodesResponse(version=1, groups=3)
    for number in (1, 2, 3):
        client.nodes_response.nodes.add(
            node=f"n{number}", id=number, state=Node.ACTIVE, votes=3, copies=3, reachable=True
        )
    return client.nodes_response


def test_roles_are_not_mentioned_while_every_node_votes(ostraka: Runner, client: FakeClient, report) -> None:
    client.shards_response.shards.add(shard=1, replica_nodes=["n1", "n2", "n3"])
    outputs = [ostraka(command) for command in ("status", "members", "shards")]
    client.nodes_response = None
    assert outputs == [ostraka(command) for command in ("status", "members", "shards")]


def test_the_replacement_of_a_running_node_is_shown_and_is_healthy(ostraka: Runner, client: FakeClient, report) -> None:
    report.nodes[1].state, report.nodes[1].successor, report.nodes[2].votes = Node.LEAVING, 3, 0
    report.nodes[0].replicas = report.nodes[1].replicas = 2
    report.moves.add(shard=1, from_nodes=["n2"], to_nodes=["n3"])
    client.shards_response.shards.add(shard=1, replica_nodes=["n1", "n2"])
    lines = ostraka("status").out.decode().splitlines()
    assert lines[0] == "healthy: 3 of 3 nodes ready, 2 of 2 shards with a leader"
    assert [line.partition("min")[2].strip() for line in lines[3:6]] == ["2", "2", "0"]
    assert lines[-2:] == ["n2 is being replaced by n3.", "The cluster has 1 move to do; see `ostraka placement`."]
    assert ostraka("shards").out.decode().split()[-4:] == ["n1,n2", "n2", "->", "n3"]
    assert b"n2 is being replaced by n3" in ostraka("members").err
    members = json.loads(ostraka("members", "--json").out)["members"]
    assert [each["state"] for each in members[1:]] == ["leaving", "active"]


def test_a_wiped_voter_is_missing_although_its_replacement_is_ready(ostraka: Runner, report) -> None:
    report.nodes[2].state, report.nodes[2].successor = Node.LEAVING, 4
    report.nodes.add(node="n3", id=4, state=Node.ACTIVE, copies=3, reachable=True)
    outcome = ostraka("health")
    assert outcome.code == 7
    assert b"(2 of 3 with replicas)" in outcome.out
    assert b"The former n3 still votes in 3 groups" in outcome.out


def test_three_nodes_are_not_healthy_until_all_of_them_vote(ostraka: Runner, report) -> None:
    report.shards.add(shard=2, voters=["n1"], live_voters=["n1"], wanted_voters=3)
    outcome = ostraka("health")
    assert (outcome.code, outcome.out.splitlines()[-1]) == (
        7,
        b"  - Under-replicated with 1 of 3 replicas available: shard 2. "
        b"`ostraka placement` shows the progress of the repair, or what blocks it.",
    )


@pytest.mark.deep
def test_a_replacement_is_not_advised_without_a_quorum(ostraka: Runner, client: FakeClient) -> None:
    del client.statuses["n3:1"]
    assert b"`ostraka node replace`" in ostraka("health").out
    forget_leader(client, 0)
    out = ostraka("health").out
    assert b"node replace" not in out
    assert b"Start it." in out


@pytest.mark.deep
@pytest.mark.parametrize("lists_voters", [False, True])
@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize(
    ("silent", "unreachable", "is_advised"),
    [("", "", False), ("3", "3", False), ("23", "3", False), ("3", "23", False), ("23", "23", True)],
)
def test_a_recovery_is_advised_only_if_neither_the_client_nor_the_cluster_reaches_a_majority(
    client: FakeClient, lists_voters, shard, silent, unreachable, is_advised
) -> None:
    forget_leader(client, shard)
    for number in silent:
        del client.statuses[f"n{number}:1"]
    for member in client.members_response.members:
        member.reachable = member.node[1] not in unreachable
    if lists_voters:
        live = [member.node for member in client.members_response.members if member.reachable]
        client.nodes_response = NodesResponse()
        client.nodes_response.shards.add(shard=shard, voters=["n1", "n2", "n3"], live_voters=live)
    assert ("ostraka recover" in str(verdict_of(client))) is is_advised


def test_each_shard_gets_the_advice_for_its_own_voters(client: FakeClient, report) -> None:
    for shard, voters in (1, ["n1", "n2", "n4"]), (2, ["n1", "n4", "n5"]):
        forget_leader(client, shard)
        report.shards.add(shard=shard, voters=voters)
    advice = {each.partition(" has")[0]: "recover" in each for each in verdict_of(client).problems}
    assert advice == {"Shard 1": False, "Shard 2": True}


def test_a_node_that_has_lost_its_data_is_no_reachable_voter(client: FakeClient, report) -> None:
    forget_leader(client, 1)
    report.shards.add(shard=1, voters=["n1", "n2", "n3"], live_voters=["n1"])
    for number in (2, 3):
        del client.statuses[f"n{number}:1"].replicas[:]
    assert "ostraka recover" not in str(verdict_of(client)), "the nodes may just be starting"

    for number in (2, 3):
        report.nodes.add(node=f"n{number}", id=10 + number, state=Node.PENDING)
    assert "ostraka recover" in str(verdict_of(client))


def test_a_leader_that_has_just_stepped_down_counts_only_while_it_runs(ostraka: Runner, client: FakeClient) -> None:
    forget_leader(client, 2)
    client.statuses["n1:1"].replicas[2].last_leader_node = "n2"
    lines = ostraka("status").out.decode().splitlines()
    assert lines[0].startswith("healthy") and lines[4].split()[:4] == ["n2", "n2:1", "ready", "none"]

    del client.statuses["n2:1"]
    assert verdict_of(client).health is Health.UNAVAILABLE


@pytest.mark.deep
def test_a_recovery_is_not_advised_while_a_node_verifies_its_data(ostraka: Runner, client: FakeClient) -> None:
    forget_leader(client, 1)
    client.statuses["n3:1"].problems.add(kind="verifying", message="n3 is verifying its data.")
    out = ostraka("health").out
    assert b"no leader. Check again" in out and b"recover" not in out


@pytest.mark.deep
def test_a_shard_that_no_responding_node_stores_is_not_overlooked(ostraka: Runner, client: FakeClient, report) -> None:
    shard = report.shards.add(shard=3)
    assert ostraka("health").out.splitlines()[-1] == (
        b"  - Shard 3 has no leader. Get a majority of the voters working, "
        b"or run `ostraka recover` after a permanent loss."
    )
    shard.leader_node = "n4"  # Only this client cannot reach the shard's replicas.
    assert ostraka("health").code == 0
    client.nodes_response = None
    client.members_response.members[2].replicas.add(group=3)
    assert ostraka("health").code == 3


def test_a_learner_that_is_down_is_a_problem_that_costs_no_voter(ostraka: Runner, client: FakeClient, report) -> None:
    report.nodes[2].votes = 0
    del client.statuses["n3:1"]
    outcome = ostraka("health")
    assert outcome.code == 7
    assert b"2 of 3 nodes ready (2 of 2 with replicas)" in outcome.out
    assert b"It has no replicas, so no quorum depends on it." in outcome.out


def test_ready_nodes_are_not_blamed_if_the_node_that_lists_them_is_cut_off(ostraka, client):
    client.statuses["n1:1"].ready = False
    for member in client.members_response.members[1:]:
        member.reachable = False
    assert ostraka("health").out.startswith(b"degraded: 2 of 3 nodes ready")


@pytest.mark.parametrize(
    ("error", "state", "problem"),
    [
        (NodeNotReady("its policy is stale: run `ostraka recover`"), "not ready", "requests: its policy is stale."),
        (Overloaded("the user has reached its limit"), "running", "is running, but does not report its status"),
    ],
)
def test_a_node_that_responds_with_an_error_is_running(ostraka, client, error, state, problem):
    respond = client.status

    async def status(endpoint: str, *, timeout: float) -> StatusResponse:
        if endpoint == "n3:1":
            raise error
        return await respond(endpoint)

    client.status = status
    document = json.loads(ostraka("status", "--json").out)
    (reported,) = document["problems"]
    assert problem in reported and "Start it" not in reported and "recover" not in reported
    assert document["nodes"][2]["up"]
    assert f"n3:1     {state}".encode() in ostraka("status").out


def test_the_reasons_of_a_node_that_is_not_ready_are_printed(client):
    status = client.statuses["n2:1"]
    status.ready = False
    status.unready_reasons.extend(summarize(Reason("no leader is known here", shard) for shard in (0, 1, 2)))
    assert verdict_of(client).problems == [
        "n2 is not ready. It reports: shards 1-2 and the system group: no leader is known here."
    ]


def test_a_node_that_only_the_client_cannot_reach_need_not_be_started(client):
    del client.statuses["n3:1"]
    client.statuses["n1:1"].links.add(node="n3", up=True)
    (problem,) = verdict_of(client).problems
    assert "n1 is still in contact with it" in problem and "Start it" not in problem


def test_the_causes_in_parentheses_do_not_cut_off_a_problem():
    message = "node n1 has no data (db2:7501: Connection refused; db3:7501: no route): check its volume"
    assert without_remedy(message) == "node n1 has no data"
