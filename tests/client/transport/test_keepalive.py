"""Tests on virtual time when a connection pings its node, and when it is dropped."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from itertools import pairwise

from hyperframe.frame import PingFrame, SettingsFrame, WindowUpdateFrame

from ostraka._transport import EXCHANGE
from ostraka._transport.http2 import Http2
from ostraka._transport.link import KEEPALIVE_INTERVAL_S, KEEPALIVE_TIMEOUT_S, TICK_S, Link
from ostraka_server.api.grpc.policy import PING_INTERVAL_MIN_MS
from tests.rigs.clocks import virtual_time

PING, PONG = (PingFrame(0, bytes(8), flags=flags).serialize() for flags in ([], ["ACK"]))
DEAD_AFTER_S = KEEPALIVE_INTERVAL_S + KEEPALIVE_TIMEOUT_S
STEP_S = 0.125


@asynccontextmanager
async def connected(clock, *, responds):
    """Yield a connection, and the list of the times at which its node has received a ping."""
    near, far = socket.socketpair()
    link, pings = Link(near, Http2("n1:7401", None), clock), []

    async def node():
        far.setblocking(False)
        far.send(SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: 1 << 30}).serialize())
        far.send(WindowUpdateFrame(0, 1 << 30).serialize())
        while True:
            await clock.sleep(STEP_S)
            with suppress(OSError):
                if PING in far.recv(65536):
                    pings.append(clock.now())
                    far.send(PONG if responds else b"")

    with far:
        await asyncio.get_running_loop().create_connection(lambda: link, sock=near)
        task = asyncio.create_task(node())
        assert await link.handshake() is None
        yield link, pings
        task.cancel()
        link.close(EOFError())
        await link.closed


@virtual_time
async def test_a_quiet_call_stays_open_and_its_pings_are_as_rare_as_nodes_demand(clock):
    async with connected(clock, responds=True) as (link, pings):
        rpc = await link.start(EXCHANGE)
        await clock.sleep(60)
        assert link.status_of(rpc) is None
        assert len(pings) >= 60 // (KEEPALIVE_INTERVAL_S + TICK_S)
        assert min(later - earlier for earlier, later in pairwise(pings)) > PING_INTERVAL_MIN_MS / 1000


@virtual_time
async def test_a_connection_without_calls_stops_pinging(clock):
    async with connected(clock, responds=True) as (link, pings):
        link.cancel(await link.start(EXCHANGE))
        await clock.sleep(60)
        assert len(pings) == 1
        assert not link.closed.done()


@virtual_time
async def test_a_silent_node_is_dropped(clock):
    async with connected(clock, responds=False) as (link, pings):
        rpc = await link.start(EXCHANGE)
        await clock.sleep(DEAD_AFTER_S - STEP_S)
        assert link.status_of(rpc) is None
        await clock.sleep(2 * STEP_S)
        assert "keepalive" in link.status_of(rpc).message
        assert len(pings) == 1


@virtual_time
async def test_calls_with_short_timeouts_do_not_keep_a_dead_connection_open(clock):
    async with connected(clock, responds=False) as (link, _):
        while rpc := await link.start(EXCHANGE):
            assert clock.now() <= DEAD_AFTER_S + TICK_S
            await clock.sleep(STEP_S)
            link.cancel(rpc)
            await clock.sleep(TICK_S)
        assert clock.now() >= DEAD_AFTER_S


@virtual_time
async def test_loans_do_not_keep_a_dead_connection_open(clock):
    async with connected(clock, responds=False) as (link, pings):
        rpc, loans = await link.start(EXCHANGE), 0
        while link.status_of(rpc) is None:
            assert clock.now() <= DEAD_AFTER_S + TICK_S
            loans += link.lend(rpc) is not None
            await clock.sleep(STEP_S)
        assert loans > 1
        assert len(pings) == 1


@virtual_time
async def test_a_slow_upload_keeps_the_connection_until_it_ends(clock):
    async with connected(clock, responds=False) as (link, _):
        rpc = await link.start(EXCHANGE)
        await link.send(rpc, bytes(6 << 20))
        assert clock.now() > DEAD_AFTER_S
        assert link.status_of(rpc) is None

        await clock.sleep(DEAD_AFTER_S + 2 * TICK_S)
        assert "keepalive" in link.status_of(rpc).message
