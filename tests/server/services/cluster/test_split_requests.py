"""`Cluster.Split`: any node accepts the request, and the shard's leader executes it."""

import asyncio
from typing import Any

import pytest

from ostraka._transport import SPLIT
from ostraka.v1.cluster_pb2 import SplitRequest, SplitResponse
from ostraka.v1.common_pb2 import Reason
from ostraka_server.api.admin.methods import METHODS
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.services.cluster.admin import TIMEOUT_FRACTION
from tests.rigs.node.stepped import Cluster
from tests.server.api.cluster_node import ClusterNode
from tests.server.replica.shard.script import new_group
from tests.server.rules.machine.splitting import split_shard

SPLIT_TIMEOUT_S = METHODS[SPLIT.path].default_timeout_s


class SplitNode(ClusterNode):
    """A node of a cluster that n1 leads. Calling it sends a split request."""

    def __init__(self, name: str) -> None:
        cluster = Cluster()
        cluster.elect("n1")
        super().__init__(cluster, name)
        self.now = cluster.clock.now()

    def __call__(self, timeout_s: float = SPLIT_TIMEOUT_S, **request: Any) -> SplitResponse:
        response: SplitResponse = asyncio.run(self.admin.call(SPLIT.path, SplitRequest(**request), timeout_s))
        return response

    def rejected(self, **request: Any) -> tuple[Reason.ValueType, str]:
        with pytest.raises(RequestFailed) as failed:
            self(**request)
        return failed.value.reply.error.detail.reason, str(failed.value)

    def has_split(self, at: bytes) -> None:
        """Record that shard 2 starts at `at`, without creating its replica on this node."""
        split_shard(self.groups[1].machine, 2, at)
        self.local.refresh()


def test_leader_splits_at_the_key_or_in_the_middle_within_the_deadline() -> None:
    node = SplitNode("n1")
    response = node(key=b"m")
    assert (response.shard, response.key, response.header.node) == (1, b"", "n1"), "the splitter is a fake"
    node(3.0, shard=1)
    assert node.splitter.requests == [
        (1, b"m", pytest.approx(node.now + TIMEOUT_FRACTION * SPLIT_TIMEOUT_S)),
        (1, None, pytest.approx(node.now + TIMEOUT_FRACTION * 3.0)),
    ]


def test_follower_forwards_the_request_to_the_leader_once() -> None:
    node = SplitNode("n2")
    node.wire.response = SplitResponse(shard=2, key=b"m").SerializeToString()
    assert node(key=b"m").shard == 2
    ((address, method, request),) = node.wire.calls
    assert (address, method) == ("n1:7401", SPLIT.path)
    assert SplitRequest.FromString(request) == SplitRequest(key=b"m", forwarded=True)
    reason, _ = node.rejected(key=b"m", forwarded=True)
    assert reason == Reason.NOT_LEADER
    assert not node.splitter.requests


def test_split_at_an_existing_boundary_succeeds_without_contacting_the_leader() -> None:
    node = SplitNode("n2")
    node.has_split(b"m")
    node.groups[2] = new_group(number=2)
    assert (node(key=b"m").shard, node(key=b"m").key) == (2, b"m")
    assert not node.splitter.requests and not node.wire.calls


def test_invalid_split_is_rejected_with_its_cause() -> None:
    node = SplitNode("n1")
    assert node.rejected() == (
        Reason.INVALID,
        "key and shard are both unset: pass the first key of the new shard, or the shard to split",
    )
    assert node.rejected(shard=7) == (
        Reason.NO_SUCH_SHARD,
        "there is no shard 7: see `ostraka shards` for the shard numbers",
    )
    node.splitter.result = errors.invalid("too few keys")
    assert node.rejected(shard=1) == (Reason.INVALID, "too few keys")


def test_split_of_a_shard_that_is_not_open_here_yet_can_be_retried() -> None:
    node = SplitNode("n1")
    node.has_split(b"m")
    assert node.rejected(key=b"t")[0] == Reason.NO_LEADER
    assert node.rejected(shard=2)[0] == Reason.NO_LEADER
