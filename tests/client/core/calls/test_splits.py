"""The errors of `Client.split` say truthfully whether the shard may have been split."""

from unittest.mock import patch

import pytest

from ostraka import errors
from ostraka._core.state.base import core_of
from ostraka.v1.cluster_pb2 import SplitResponse
from ostraka_server.replica.calls.errors import connection_lost, still_preparing_split
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of


@virtual_time
async def test_a_split_stays_unknown_if_its_retry_is_definitely_not_applied(clock: VirtualClock) -> None:
    refused = errors.ConnectionLost("connection refused")
    attempts = [errors.OutcomeUnknown("the leader was deposed"), refused, refused]
    async with client_of(FakeCluster(), clock) as client:
        with (
            patch.object(core_of(client).caller, "call_any", side_effect=attempts),
            pytest.raises(errors.OutcomeUnknown, match="connection refused"),
        ):
            await client.split("m")


@virtual_time
async def test_a_long_split_survives_reports_that_a_busy_node_delays(clock: VirtualClock) -> None:
    began = clock.now()

    async def call_any(*_: object, write: bool, timeout: float) -> SplitResponse:
        if clock.now() > began + 120:
            return SplitResponse(shard=2)
        reported_s = 0.9 * timeout + (1.5 if clock.now() > began else 0)
        await clock.sleep(min(reported_s, timeout))
        if reported_s > timeout:
            raise errors.OutcomeUnknown("no response in time")
        raise errors.DeadlineExceeded("still preparing", detail=still_preparing_split(b"m").error.detail)

    async with client_of(FakeCluster(), clock) as client:
        with patch.object(core_of(client).caller, "call_any", call_any):
            assert (await client.split("m")).shard == 2


@virtual_time
async def test_a_split_ends_at_its_timeout_if_the_leader_cannot_be_reached(clock: VirtualClock) -> None:
    detail = connection_lost("n2", surely_not_done=True).error.detail
    assert detail.retry_after_ms
    async with client_of(FakeCluster(), clock) as client:
        with (
            patch.object(core_of(client).caller, "call_any", side_effect=[errors.DeadlineExceeded("", detail=detail)]),
            pytest.raises(errors.DeadlineExceeded),
        ):
            await client.split("m")
