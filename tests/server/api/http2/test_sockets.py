"""Both ends of a client's connection limit their unsent data, even if Python's build does not know the option."""

import socket
import sys

import pytest

from ostraka._transport import connector
from ostraka_server.api.http2 import sockets

TCP_NOTSENT_LOWAT = 25


@pytest.mark.skipif(sys.platform != "linux", reason="the option has this number only on Linux")
@pytest.mark.parametrize(
    "configure", [connector._limit_unsent, lambda sock: sockets.configure(sock, 10, 10)], ids=["client", "node"]
)
def test_unsent_data_is_limited(configure):
    with socket.socket() as sock:
        configure(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == 128 << 10
