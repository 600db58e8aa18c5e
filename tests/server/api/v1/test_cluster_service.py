"""The Cluster service: status reports, and the execution, forwarding and rejection of leader transfers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import replace
from importlib.metadata import version
from typing import TYPE_CHECKING

import grpc
import pytest

from ostraka._transport import DETAIL_KEY, SPLIT, TRANSFER_LEADER
from ostraka.errors import Status
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.cluster_pb2_grpc import ClusterStub
from ostraka.v1.common_pb2 import ErrorDetail, Reason
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.admin.methods import TIMEOUT_S, TRANSFER_TIMEOUT_S
from ostraka_server.api.v1.services import admin_handlers
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.disk.directory.data_directory import cluster_id
from ostraka_server.routing.gateway.routing import Shard, ShardDescriptor
from ostraka_server.rules.membership.directory import Contact, NodeRecord, State
from ostraka_server.rules.membership.roster import Applicant
from ostraka_server.rules.paxos.formation import Identity
from ostraka_server.services.cluster.admin import TIMEOUT_FRACTION
from tests.rigs.grpc_loop import run_with_grpc
from tests.rigs.node.stepped import CLUSTER, Cluster
from tests.server.api.cluster_node import ClusterNode
from tests.server.api.serving import serving

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2_grpc import ClusterAsyncStub


class Node(ClusterNode):
    """A node whose Cluster service is called over gRPC."""

    @asynccontextmanager
    async def client(self) -> AsyncIterator[ClusterAsyncStub]:
        async with (
            serving(admin_handlers(self.admin)) as address,
            grpc.aio.insecure_channel(address) as channel,
        ):
            yield ClusterStub(channel)


def elected(leader: str = "n1") -> Cluster:
    cluster = Cluster()
    cluster.elect(leader)
    return cluster


async def error_of(call: Awaitable[object]) -> tuple[grpc.StatusCode, str, ErrorDetail]:
    """Return the code, message and detail of the error with which a call fails."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = caught.value
    detail = error.trailing_metadata()[DETAIL_KEY]
    assert isinstance(detail, bytes)
    return error.code(), error.details() or "", ErrorDetail.FromString(detail)


def test_status_reports_the_node_and_its_replicas() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.clock.advance(4.5)
        async with node.client() as stub:
            status = await stub.Status(pb.StatusRequest())
        assert (status.header.cluster, status.header.node) == (cluster_id([Identity("n2", ((0, 1),))]), "n2")
        assert (status.version, status.uptime_ms, status.ready) == (version("ostraka"), 4500, True)
        assert [(replica.group, replica.shard, replica.replica) for replica in status.replicas] == [
            (0, 0, 2),
            (1, 1, 12),
        ]
        assert {(replica.role, replica.leader_node) for replica in status.replicas} == {("follower", "n1")}
        assert all(replica.decided_through == replica.applied_slot >= 1 for replica in status.replicas)

    run_with_grpc(main())


def test_status_reports_feature_levels() -> None:
    async def main() -> None:
        async with Node(elected("n1"), "n2").client() as stub:
            status = await stub.Status(pb.StatusRequest())
        assert status.feature_level == HIGHEST
        assert {replica.feature_level for replica in status.replicas} == {4}
        assert [replica.upgrade_waits_for for replica in status.replicas] == [
            ["somebody, for group 0"],
            ["somebody, for group 1"],
        ]

    run_with_grpc(main())


def test_upgrade_is_finished_or_rejected_with_the_missing_conditions() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        async with node.client() as stub:
            assert (await stub.FinishUpgrade(pb.FinishUpgradeRequest())).feature_level == 5
            node.upgrade.finishes = False
            code, _, detail = await error_of(stub.FinishUpgrade(pb.FinishUpgradeRequest()))
            assert (code, detail.surely_not_done) == (grpc.StatusCode.DEADLINE_EXCEEDED, False)
            node.upgrade.obstacles = ["n1 is old", "n3 is down"]
            code, message, detail = await error_of(stub.FinishUpgrade(pb.FinishUpgradeRequest()))
        assert (code, detail.reason) == (grpc.StatusCode.FAILED_PRECONDITION, Reason.NOT_UPGRADED)
        assert message == "the upgrade to the release of feature level 5 cannot be finished yet: n1 is old; n3 is down"
        assert node.upgrade.deadlines == [node.clock.now() + TIMEOUT_FRACTION * TIMEOUT_S] * 2

    run_with_grpc(main())


def test_an_upgrade_does_not_wait_for_the_nodes_that_the_request_excludes() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.upgrade.obstacles = ["n3 is down"]
        async with node.client() as stub:
            assert (await stub.FinishUpgrade(pb.FinishUpgradeRequest(without=["n3"]))).feature_level == 5

    run_with_grpc(main())


def test_members_lists_each_admitted_name_once_with_its_current_address() -> None:
    node = Node(elected(), "n1")
    _, second, third = node.roster.directory.nodes
    new = NodeRecord(21, 20, "n2", Contact(client_address="new:7401"))
    changed = new, replace(second, state=State.LEAVING), replace(third, state=State.REMOVED)
    node.roster.adopt(node.roster.directory.with_nodes(*changed))
    node.roster.locate(new.id, Contact(client_address="moved:7401", zone="b"))
    node.roster.applicants["n9"] = Applicant(NodeRecord(91, 90, "n9"))
    own, replacement = node.status.members
    assert (own.node, replacement.node) == ("n1", "n2")
    assert (replacement.client_address, replacement.zone) == ("moved:7401", "b")
    assert [replica.replica for replica in replacement.replicas] == [20, 21]


@pytest.mark.parametrize("target", ["learner", "n3"])
def test_leadership_is_not_transferred_to_a_learner_or_a_leaving_node(target: str) -> None:
    async def main() -> None:
        node = Node(elected(), "n1")
        leaving = replace(node.roster.directory.nodes[2], state=State.LEAVING)
        node.roster.adopt(node.roster.directory.with_nodes(leaving, NodeRecord(21, 20, "learner")))
        async with node.client() as stub:
            _, message, detail = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node=target)))
        assert (detail.reason, detail.surely_not_done) == (Reason.NO_SUCH_NODE, True)
        assert message.endswith("choose one of n1, n2")

    run_with_grpc(main())


def test_members_reports_addresses_replicas_and_reachability() -> None:
    async def main() -> None:
        cluster = elected()
        cluster.cut_off = {"n3"}
        async with Node(cluster, "n1").client() as stub:
            members = (await stub.Members(pb.MembersRequest())).members
        assert [(member.node, member.reachable) for member in members] == [("n1", True), ("n2", True), ("n3", False)]
        assert members[2].client_address == "n3:7401"
        assert [(replica.group, replica.replica) for replica in members[2].replicas] == [(0, 3), (1, 13)]

    run_with_grpc(main())


def test_shards_reports_the_layout_and_the_leaders() -> None:
    async def main() -> None:
        async with Node(elected("n3"), "n1").client() as stub:
            response = await stub.Shards(pb.ShardsRequest())
        (shard,) = response.shards
        assert (shard.shard, shard.group, shard.start, shard.end) == (1, 1, b"", b"")
        assert (shard.leader_node, shard.leader_address) == ("n3", "n3:7401")
        assert shard.replica_nodes == ["n1", "n2", "n3"]

    run_with_grpc(main())


def test_before_the_cluster_is_formed_there_are_no_shards() -> None:
    async def main() -> None:
        cluster = Cluster()
        async with Node(cluster, "n1", is_formed=False).client() as stub:
            code, _, detail = await error_of(stub.Shards(pb.ShardsRequest()))
        assert (code, detail.reason) == (grpc.StatusCode.UNAVAILABLE, Reason.NOT_READY)

    run_with_grpc(main())


@pytest.mark.parametrize("shard", [0, 1])
def test_transfer_responds_once_the_target_is_the_leader(shard: int) -> None:
    async def main() -> None:
        cluster = elected("n1")
        node = Node(cluster, "n1")
        async with node.client() as stub:
            await stub.TransferLeader(pb.TransferLeaderRequest(shard=shard, node="n2"))
        assert cluster.nodes["n2"][shard].leads
        assert cluster.nodes["n1"][shard].leader_node == "n2"
        assert cluster.nodes["n1"][1 - shard].leads
        assert node.wire.calls == []

    run_with_grpc(main())


def test_transfer_to_the_current_leader_is_a_no_op_on_every_node() -> None:
    async def main() -> None:
        cluster = elected("n1")
        for name in cluster.nodes:
            node = Node(cluster, name)
            async with node.client() as stub:
                await stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n1"))
            assert node.wire.calls == []

    run_with_grpc(main())


@pytest.mark.deep
def test_follower_forwards_the_request_to_the_leader_once() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        async with node.client() as stub:
            await stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n3"))
            ((address, method, request),) = node.wire.calls
            assert (address, method) == ("n1:7401", TRANSFER_LEADER.path)
            forwarded = pb.TransferLeaderRequest.FromString(request)
            assert forwarded == pb.TransferLeaderRequest(shard=1, node="n3", forwarded=True)
            code, message, detail = await error_of(stub.TransferLeader(forwarded))
        assert (code, detail.reason) == (grpc.StatusCode.UNAVAILABLE, Reason.NOT_LEADER)
        assert (detail.leader_node, detail.leader_address) == ("n1", "n1:7401")
        assert "led by n1 at n1:7401" in message
        assert len(node.wire.calls) == 1

    run_with_grpc(main())


def test_request_is_not_forwarded_to_another_cluster() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.wire.shards = pb.ShardsResponse(header={"cluster": CLUSTER + 1}).SerializeToString()
        async with node.client() as stub:
            _, message, detail = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n3")))
        assert "another cluster" in message
        assert detail.surely_not_done
        assert node.wire.calls == []

    run_with_grpc(main())


def test_leaders_error_reaches_the_caller_unchanged() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.wire.response = Error(code=9, message="it would not", detail=ErrorDetail(surely_not_done=True))
        async with node.client() as stub:
            error = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n3")))
        assert error == (grpc.StatusCode.FAILED_PRECONDITION, "it would not", ErrorDetail(surely_not_done=True))

    run_with_grpc(main())


@pytest.mark.parametrize("code", [Status.UNAVAILABLE, Status.CANCELLED])
def test_a_forwarded_request_that_fails_without_a_reason_gets_one(code: Status) -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.wire.response = Error(code=code, message="failed")
        async with node.client() as stub:
            _, _, detail = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n3")))
        assert (detail.reason, detail.surely_not_done) == (Reason.NO_LEADER, False)

    run_with_grpc(main())


def test_malformed_response_is_an_internal_error_that_names_the_leader() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n2")
        node.wire.response = b"\xff\xff"
        async with node.client() as stub:
            code, message, _ = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n3")))
        assert code is grpc.StatusCode.INTERNAL
        assert message == "the response from n1 is not a valid TransferLeaderResponse"

    run_with_grpc(main())


@pytest.mark.parametrize(
    ("shard", "node", "code", "reason", "named"),
    [
        (7, "n1", grpc.StatusCode.NOT_FOUND, Reason.NO_SUCH_SHARD, "no shard 7"),
        (1, "n9", grpc.StatusCode.NOT_FOUND, Reason.NO_SUCH_NODE, "'n9'"),
    ],
)
def test_error_names_the_unknown_shard_or_node(
    shard: int, node: str, code: grpc.StatusCode, reason: Reason.ValueType, named: str
) -> None:
    async def main() -> None:
        async with Node(elected(), "n1").client() as stub:
            error = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=shard, node=node)))
        assert (error[0], error[2].reason) == (code, reason)
        assert named in error[1]

    run_with_grpc(main())


def test_transfer_fails_without_a_leader() -> None:
    async def main() -> None:
        async with Node(Cluster(), "n1").client() as stub:
            code, _, detail = await error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n2")))
        assert (code, detail.reason) == (grpc.StatusCode.UNAVAILABLE, Reason.NO_LEADER)

    run_with_grpc(main())


def test_transfer_to_an_unreachable_node_times_out_and_keeps_the_leader() -> None:
    async def main() -> None:
        cluster = elected("n1")
        cluster.cut_off = {"n2"}
        async with Node(cluster, "n1").client() as stub:
            cluster.clock.armed.clear()
            call = asyncio.ensure_future(error_of(stub.TransferLeader(pb.TransferLeaderRequest(shard=1, node="n2"))))
            await cluster.clock.armed.wait()
            cluster.elapse(TRANSFER_TIMEOUT_S + 1)
            code, message, detail = await call
        assert code is grpc.StatusCode.FAILED_PRECONDITION
        assert "the transfer of shard 1 to n2 was abandoned: the node did not catch up" in message
        assert (detail.reason, detail.surely_not_done) == (Reason.DEADLINE, True)
        assert cluster.nodes["n1"][1].replica.has_room

    run_with_grpc(main())


def test_a_shard_without_a_local_replica_is_listed_and_requests_for_it_go_to_its_leader() -> None:
    async def main() -> None:
        node = Node(elected("n1"), "n1")
        node.local.table.update(ShardDescriptor(Shard(2, 2, b"m", b""), 1, ("n2", "n3"), "n3"))
        async with node.client() as stub:
            _, remote = (await stub.Shards(pb.ShardsRequest())).shards
            await stub.TransferLeader(pb.TransferLeaderRequest(shard=2, node="n2"))
            await stub.Split(pb.SplitRequest(key=b"t"))
        assert (remote.start, remote.leader_address, remote.replica_nodes) == (b"m", "n3:7401", ["n2", "n3"])
        assert [call[:2] for call in node.wire.calls] == [("n3:7401", TRANSFER_LEADER.path), ("n3:7401", SPLIT.path)]

    run_with_grpc(main())
