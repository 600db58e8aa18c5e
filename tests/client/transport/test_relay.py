"""The relay carries the calls of a node's child process over a socket pair."""

import asyncio
import socket

from ostraka._transport.relay import Relay, serve
from ostraka._util.clock import BootClock


async def echo(name, body, timeout):
    return name.encode() + b" " + body


async def relayed(name, body):
    """Send one request through a relay to `echo`, and return the response."""
    node_socket, child_socket = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=child_socket)
    relay = Relay(reader, writer, BootClock())
    running = asyncio.gather(serve(node_socket, echo), relay.run())
    try:
        return await relay.unary("", name, body, timeout=10)
    finally:
        await relay.close()
        await running


def test_a_name_that_is_not_ascii_does_not_break_the_framing():
    assert asyncio.run(relayed("größe", b"body")) == "größe body".encode()
