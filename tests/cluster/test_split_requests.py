"""`Cluster.Split`: any node takes it, and whoever leads the shard carries it out."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, NoReturn

import grpc
import pytest

from ostraka.transport import DETAIL_KEY, SPLIT
from ostraka.v1.cluster_pb2 import SplitRequest, SplitResponse
from ostraka.v1.common_pb2 import ErrorDetail, Reason
from ostraka_server.api.v1.cluster_service import SPLIT_TIMEOUT_S
from ostraka_server.calls import errors
from ostraka_server.cluster.admin import TIMEOUT_FRACTION
from tests.api.cluster import Cluster
from tests.api.cluster_node import ClusterNode
from tests.machine.splitting import split_shard
from tests.shard.script import new_group


class Aborted(Exception):
    """The call has ended with an error."""

    def __init__(self, code: grpc.StatusCode, message: str, metadata: Sequence[tuple[str, bytes]]) -> None:
        super().__init__(message)
        self.reason = ErrorDetail.FromString(dict(metadata)[DETAIL_KEY]).reason


class Context:
    """Of a call, as far as the service uses it."""

    def __init__(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def time_remaining(self) -> float | None:
        return self._timeout_s

    async def abort(self, *error: Any) -> NoReturn:
        raise Aborted(*error)


class Asked(ClusterNode):
    """A node of a cluster that n1 leads, and what becomes of the splits that it is asked for."""

    def __init__(self, name: str) -> None:
        cluster = Cluster()
        cluster.elect("n1")
        super().__init__(cluster, name)
        self.now = cluster.clock.now()

    def __call__(self, timeout_s: float | None = None, **request: Any) -> SplitResponse:
        return asyncio.run(self.service.Split(SplitRequest(**request), Context(timeout_s)))

    def refused(self, **request: Any) -> tuple[Reason.ValueType, str]:
        with pytest.raises(Aborted) as aborted:
            self(**request)
        return aborted.value.reason, str(aborted.value)

    def has_split(self, at: bytes) -> None:
        """Shard 2 begins there, and has not come to this node."""
        split_shard(self.groups[1].machine, 2, at)
        self.local.refresh()


def test_the_leader_splits_at_the_key_or_in_the_middle_in_the_time_there_is() -> None:
    ask = Asked("n1")
    response = ask(key=b"m")
    assert (response.shard, response.key, response.header.node) == (1, b"", "n1"), "nothing was split in earnest"
    ask(3.0, shard=1)
    assert ask.splitter.asked == [
        (1, b"m", pytest.approx(ask.now + TIMEOUT_FRACTION * SPLIT_TIMEOUT_S)),
        (1, None, pytest.approx(ask.now + TIMEOUT_FRACTION * 3.0)),
    ]


def test_another_node_passes_it_on_to_the_leader_once() -> None:
    ask = Asked("n2")
    ask.wire.answer = SplitResponse(shard=2, key=b"m").SerializeToString()
    assert ask(key=b"m").shard == 2
    ((address, method, request),) = ask.wire.calls
    assert (address, method) == ("n1:7401", SPLIT.path)
    assert SplitRequest.FromString(request) == SplitRequest(key=b"m", forwarded=True)
    reason, _ = ask.refused(key=b"m", forwarded=True)
    assert reason == Reason.NOT_LEADER
    assert not ask.splitter.asked


def test_where_a_shard_begins_already_nobody_is_asked_whoever_leads_it() -> None:
    ask = Asked("n2")
    ask.has_split(b"m")
    ask.groups[2] = new_group(number=2)
    assert (ask(key=b"m").shard, ask(key=b"m").key) == (2, b"m")
    assert not ask.splitter.asked and not ask.wire.calls


def test_what_cannot_be_split_is_refused_by_name() -> None:
    ask = Asked("n1")
    assert ask.refused() == (
        Reason.INVALID,
        "key and shard are both unset: pass the first key of the new shard, or the shard to split",
    )
    assert ask.refused(shard=7) == (
        Reason.NO_SUCH_SHARD,
        "there is no shard 7: see `ostraka shards` for the shard numbers",
    )
    ask.splitter.result = errors.invalid("too few keys")
    assert ask.refused(shard=1) == (Reason.INVALID, "too few keys")


def test_a_shard_that_has_not_come_to_this_node_yet_is_to_be_asked_for_again() -> None:
    ask = Asked("n1")
    ask.has_split(b"m")
    assert ask.refused(key=b"t")[0] == Reason.NO_LEADER
    assert ask.refused(shard=2)[0] == Reason.NO_LEADER
