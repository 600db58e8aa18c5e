"""A slow name lookup or handshake delays a connection but does not prevent it."""

import logging

import pytest

from ostraka import errors
from ostraka._transport import CONNECT_ATTEMPT_S
from tests.client.core.calls.networks import Distant
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import client_of


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("connect_s", [1.2, 11.0])
def test_one_slow_attempt_per_node_is_enough(size: int, connect_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = Distant(clock, size, connect_s)
        async with client_of(cluster, clock) as client:
            await client.put("k", "v", timeout=30)
            assert await client.get("k", timeout=30)
        assert clock.now() < connect_s + 5.0
        assert len(cluster.attempts) == len(set(cluster.attempts))
        assert cluster.data[b"k"].version == 1

    check()


def test_an_attempt_that_never_completes_is_explained_and_replaced(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = Distant(clock, 1, 1000.0)
        async with client_of(cluster, clock) as client:
            with pytest.raises(errors.ConnectionLost, match=r"no connection within \d+ s \(the name lookup"):
                await client.get("k")
            cluster.connect_s = 0.0
            await client.get("k", timeout=CONNECT_ATTEMPT_S)
        assert len(cluster.attempts) == 2

    caplog.set_level(logging.INFO, "ostraka")
    check()
    assert any(text.startswith("cannot use a1:1: no connection within 20 s") for text in caplog.messages)
