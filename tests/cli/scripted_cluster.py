"""A scripted cluster and a session for the administrative commands."""

import pytest

from ostraka.aio import Client
from ostraka.v1.cluster_pb2 import Member, MemberReplica, ReplicaStatus, Shard, ShardsResponse, StatusResponse
from ostraka.v1.common_pb2 import ResponseHeader
from ostraka_cli.common.session import Session
from tests.cli.fakes import FakeClient, Runner
from tests.rigs.transport.cluster import FakeCluster


@pytest.fixture
def cluster(client: FakeClient, ostraka: Runner) -> Runner:
    """Three nodes, of which n1 leads shard 1 and n3 is down."""
    for i in (1, 2, 3):
        client.members_response.members.append(
            Member(
                node=f"n{i}",
                client_address=f"h:740{i}",
                replica_address=f"h:750{i}",
                replicas=[MemberReplica(group=1, replica=2**62 + i)],
                reachable=i != 3,
            )
        )
    for i in (1, 2):
        replica = ReplicaStatus(
            group=1,
            shard=1,
            replica=2**62 + i,
            role="leader" if i == 1 else "follower",
            leader_node="n1",
            decided_through=40 + i,
            state_digest=b"\x01\xff",
        )
        client.statuses[f"h:740{i}"] = StatusResponse(
            header=ResponseHeader(node=f"n{i}"), version="0.1.0", ready=i == 1, replicas=[replica]
        )
    shard = Shard(shard=1, group=1, leader_node="n1", leader_address="h:7401", replica_nodes=["n1", "n2", "n3"])
    client.shards_response.CopyFrom(ShardsResponse(layout=1, shards=[shard]))
    return ostraka


def session_of(cluster: FakeCluster) -> Session:
    return Session(connect=lambda _, timeout: Client("a1:1", timeout=timeout, _transport=cluster))
