"""The exact times at which the built-in engine pings, drains and closes a connection."""

from dataclasses import replace

import pytest

from ostraka_server.api.grpc.policy import DEAD_AFTER_IDLE_MS, DEAD_UNANSWERED_MS
from ostraka_server.base.config import Limits
from tests.rigs.clocks import ManualClock
from tests.rigs.http2_client import connect
from tests.server.api.grpc.draining import expect_first_step, hold, pings
from tests.server.api.grpc.echo import CHAT, echo_server, on_new_loop

AFTER_S, TIMEOUT_S, MOMENT_S = DEAD_AFTER_IDLE_MS / 1000, DEAD_UNANSWERED_MS / 1000, 0.125


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    clock = ManualClock()
    monkeypatch.setattr("ostraka_server.api.grpc.server.BootClock", lambda: clock)
    return clock


@on_new_loop
async def test_a_client_stays_connected_for_as_long_as_it_answers_pings(clock: ManualClock) -> None:
    keepalive = {"ping_after_ms": DEAD_AFTER_IDLE_MS, "ping_timeout_ms": DEAD_UNANSWERED_MS}
    async with echo_server(None, None, **keepalive) as echo, connect(echo.address) as client:
        await hold(client, echo)
        for count in (1, 2, 3):
            clock.advance(AFTER_S)
            clock.advance(TIMEOUT_S - MOMENT_S)
            await client.until(lambda count=count: len(pings(client)) == count)
            await client.round_trip()
        clock.advance(AFTER_S - MOMENT_S)
        await client.round_trip()
        assert len(pings(client)) == 3
        clock.advance(AFTER_S)
        clock.advance(TIMEOUT_S)
        await echo.cancelled.acquire()


@on_new_loop
async def test_draining_continues_without_an_answer_and_ends_after_the_grace_period(clock: ManualClock) -> None:
    async with (
        echo_server(age_ms=100_000, age_grace_ms=60_000, ping_timeout_ms=DEAD_UNANSWERED_MS) as echo,
        connect(echo.address) as client,
    ):
        client.answers_pings, stream = False, client.start(CHAT)
        clock.advance(90 - MOMENT_S)
        await client.round_trip()
        assert not client.goaways
        clock.advance(20 + MOMENT_S)
        await expect_first_step(client)
        clock.advance(TIMEOUT_S)
        await client.until(lambda: len(client.goaways) == 2)
        assert client.goaways[1].last_stream == stream
        clock.advance(60 - TIMEOUT_S - MOMENT_S)
        await client.round_trip()
        assert not client.responses[stream].has_ended
        clock.advance(MOMENT_S)
        await client.until_closed()
        assert client.responses[stream].status == 14


@pytest.mark.parametrize("setting", ["connection_age_ms", "connection_idle_ms"])
@on_new_loop
async def test_the_age_and_the_idle_time_start_after_the_handshake(clock: ManualClock, setting: str) -> None:
    """Otherwise a busy node with a short limit would drain every connection before its first RPC."""
    async with (
        echo_server(replace(Limits(), **{setting: 1000})) as echo,
        connect(echo.address, handshake=False) as client,
    ):
        async with connect(echo.address):
            pass  # The first connection has been accepted too.
        clock.advance(2)
        await client.handshake()
        clock.advance(0.9 - MOMENT_S)
        await client.round_trip()
        assert not client.goaways
        clock.advance(0.2 + MOMENT_S)
        await expect_first_step(client)
