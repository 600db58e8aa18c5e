"""A burst of clients waits in the kernel's queue, and is accepted at the full rate."""

import select
import socket
import sys
from contextlib import ExitStack

import pytest

from ostraka._util.clock import next_turn
from ostraka_server.api.grpc.builtin.server import ACCEPTS_MAX
from ostraka_server.base.config import Limits
from tests.rigs import http2_client as h2
from tests.server.api.grpc.echo import echo_server, on_new_loop

CLIENTS = 400
"""This exceeds the default backlog of 128, and both ends fit into 1,024 file descriptors."""

OPENING_ITERATIONS = 10
"""More than the iterations from the acceptance of a connection to its first output."""


@pytest.mark.skipif(sys.platform != "linux", reason="other kernels limit the queue to 128 connections")
@on_new_loop
async def test_no_client_of_a_burst_is_dropped_or_delayed() -> None:
    async with echo_server(Limits(connections_max=CLIENTS)) as echo:
        with ExitStack() as stack:
            # The event loop does not run meanwhile, so a connection that did not fit into the queue would time out.
            responses = select.poll()
            for _ in range(CLIENTS):
                client = stack.enter_context(socket.create_connection((echo.address.host, echo.address.port), 30))
                client.sendall(h2.PREFACE + h2.settings({}))
                responses.register(client, select.POLLIN)

            for _ in range(CLIENTS // ACCEPTS_MAX + OPENING_ITERATIONS):
                await next_turn()
            assert [events for _, events in responses.poll(0)] == [select.POLLIN] * CLIENTS
