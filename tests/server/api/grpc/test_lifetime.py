"""The engine drains old and idle connections in two steps, as it does when it stops, and detects dead clients."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from ostraka._util.clock import BootClock
from ostraka_server.api.grpc.policy import PING_INTERVAL_MIN_MS, PING_STRIKES_MAX
from ostraka_server.base.config import Limits
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import ACK, NO_ERROR, PING, Http2Client, connect, frame, message
from tests.server.api.grpc.draining import expect_first_step, hold, pings
from tests.server.api.grpc.echo import CHAT, NEVER_MS, UNARY, Echo, echo_server, noise, on_new_loop

SOON_MS = 50


async def expect_second_step(client: Http2Client, echo: Echo, held: int) -> None:
    """Answer that ping. The last stream, which is `held`, must then complete, and a later one must not start."""
    client.send(frame(PING, ACK, 0, pings(client)[-1]))
    await client.until(lambda: len(client.goaways) == 2)
    assert client.goaways[1][:2] == (held, NO_ERROR)
    await client.send_body(client.start(UNARY), message(b"too late"))
    await client.round_trip()
    echo.free.set()
    response = await client.response(held)
    assert (response.messages, response.status) == ([b"held"], 0)
    client.answers_pings = True
    await client.until_closed()
    assert not echo.requests


# GOAWAY


@on_new_loop
async def test_an_old_connection_is_drained_in_two_steps() -> None:
    async with echo_server(age_ms=SOON_MS) as echo, connect(echo.address, handshake=False) as client:
        client.answers_pings = False
        client.send(h2.PREFACE, h2.settings({}))
        await expect_first_step(client)
        await expect_second_step(client, echo, await hold(client, echo))


@on_new_loop
async def test_a_server_that_stops_drains_its_connections_in_two_steps() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await hold(client, echo)
        client.answers_pings = False
        stopping = asyncio.create_task(echo.server.stop(NEVER_MS / 1000))
        await expect_first_step(client)
        held = await hold(client, echo)  # This RPC was on its way.
        await expect_second_step(client, echo, held)
        client.writer.close()
        await stopping


@pytest.mark.parametrize("limits", [Limits(connection_age_ms=1), Limits(connection_idle_ms=1)], ids=["old", "idle"])
@on_new_loop
async def test_a_slow_handshake_is_not_cut_short_by_the_other_timers(limits: Limits) -> None:
    async with echo_server(limits) as echo, connect(echo.address, handshake=False) as slow:
        async with connect(echo.address, handshake=False) as later:
            later.send(h2.PREFACE, h2.settings({}))
            await later.until_closed()
        slow.send(h2.PREFACE, h2.settings({}))
        await slow.until(lambda: slow.goaways)


@on_new_loop
async def test_a_response_that_is_still_being_sent_survives_the_stop() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        client.opens_windows = False
        await client.send_body(stream := client.start(UNARY), message(noise(300_000)))
        await client.until(lambda: client.responses[stream].body)
        stopping = asyncio.create_task(echo.server.stop(NEVER_MS / 1000))
        await client.until(lambda: len(client.goaways) == 2)
        for each in (0, stream):
            client.grant(each, 300_000)
        response = await client.response(stream)
        assert (response.messages, response.status) == ([noise(300_000)], 0)
        client.writer.close()
        await stopping


@pytest.mark.parametrize("grace_s", [None, SOON_MS / 1000])
@on_new_loop
async def test_a_server_that_stops_cancels_the_rpcs_that_outlast_the_grace_period(grace_s: float | None) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        stream = await hold(client, echo)
        await asyncio.gather(echo.server.stop(grace_s), client.until_closed())
        await echo.cancelled.acquire()
        assert client.responses[stream].status in (None, 14), "either is UNAVAILABLE for a gRPC client"


@on_new_loop
async def test_an_old_connection_is_closed_after_its_grace_period() -> None:
    async with (
        echo_server(age_ms=SOON_MS, age_grace_ms=SOON_MS) as echo,
        connect(echo.address, handshake=False) as client,
    ):
        client.send(h2.PREFACE, h2.settings({}))
        stream = client.start(CHAT)
        await client.until_closed()
        assert client.responses[stream].status in (None, 14)


async def busy_client(echo: Echo, stack: AsyncExitStack) -> Http2Client:
    """Return a client whose stream 1 is open. On a slow machine, the first connections can become idle before that."""
    while True:
        with suppress(ConnectionError):
            client = await stack.enter_async_context(connect(echo.address))
            await client.send_body(client.start(CHAT), message(b"hello"), end=False)
            await client.until(lambda client=client: client.goaways or client.responses[1].messages)
            if not client.goaways:
                return client


@pytest.mark.deep
@on_new_loop
async def test_a_connection_is_idle_only_without_rpcs() -> None:
    async with echo_server(Limits(connection_idle_ms=SOON_MS)) as echo, AsyncExitStack() as stack:
        busy = await busy_client(echo, stack)
        for _ in range(2):
            async with connect(echo.address, handshake=False) as idle:
                idle.send(h2.PREFACE, h2.settings({}))
                await idle.until_closed()
        await busy.round_trip()
        assert not busy.goaways
        await busy.send_body(1, b"")
        await busy.until_closed()
        assert busy.responses[1].status == 0


# Keepalive


@on_new_loop
async def test_a_client_without_rpcs_is_pinged() -> None:
    async with echo_server(ping_after_ms=SOON_MS) as echo, connect(echo.address) as client:
        await client.until(lambda: pings(client))
        assert (await client.call(UNARY)).status == 0


@on_new_loop
async def test_a_client_that_answers_no_ping_is_disconnected() -> None:
    async with (
        echo_server(ping_after_ms=SOON_MS, ping_timeout_ms=SOON_MS) as echo,
        connect(echo.address, handshake=False) as client,
    ):
        client.answers_pings = False
        client.send(h2.PREFACE, h2.settings({}))
        await client.until_closed()


@pytest.mark.parametrize("sent", [b"", h2.PREFACE[:-1], h2.PREFACE], ids=["nothing", "a part", "no settings"])
@on_new_loop
async def test_an_incomplete_handshake_times_out(sent: bytes) -> None:
    async with echo_server(handshake_timeout_ms=SOON_MS) as echo, connect(echo.address, handshake=False) as client:
        client.send(sent)
        await client.until_closed()


# The ping policy


async def ping(client: Http2Client, count: int) -> None:
    """Send pings in one write, and wait for their acknowledgements."""
    before, payloads = pings(client, ACK), [number.to_bytes(8) for number in range(count)]
    client.send(*(frame(PING, 0, 0, each) for each in payloads))
    await client.until(lambda: len(pings(client, ACK)) == len(before) + count)
    assert pings(client, ACK) == before + payloads


@on_new_loop
async def test_too_many_pings_close_the_connection_with_the_text_that_clients_expect() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        client.send((PING_STRIKES_MAX + 2) * frame(PING, 0, 0, bytes(8)))
        await client.until_closed()
        assert client.goaways[0][1:] == (h2.ENHANCE_YOUR_CALM, b"too_many_pings")


@on_new_loop
async def test_a_response_forgives_early_pings() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        for _ in range(3):
            await ping(client, PING_STRIKES_MAX + 1)
            assert (await client.call(UNARY)).status == 0


@pytest.mark.deep
@on_new_loop
async def test_a_ping_after_the_minimum_interval_is_not_early() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await ping(client, PING_STRIKES_MAX + 1)
        await BootClock().sleep(1.1 * PING_INTERVAL_MIN_MS / 1000)
        await ping(client, 1)
        assert (await client.call(UNARY)).status == 0


@on_new_loop
async def test_a_policy_without_strikes_allows_any_number_of_pings() -> None:
    async with echo_server(ping_strikes_max=0) as echo, connect(echo.address) as client:
        await ping(client, 100)
        assert (await client.call(UNARY)).status == 0
