"""channelz: what gRPC itself knows of this process's servers, connections and calls, for a search on the spot.

It shows who is connected, so it has a port of its own on a loopback address. On the clients' port, open to callers by
their address, it would be open to everyone as soon as a proxy on this machine carries the calls.
"""

from __future__ import annotations

import grpc
from grpc_channelz.v1.channelz import aio
from grpc_channelz.v1.channelz_pb2 import DESCRIPTOR
from grpc_channelz.v1.channelz_pb2_grpc import add_ChannelzServicer_to_server

from ostraka_server.api.grpc.reflection import add_reflection
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.config import Address, Limits


def channelz_server(limits: Limits, address: Address, *, reflection: bool) -> tuple[grpc.aio.Server, Address]:
    """A server that serves nothing else, to be started, and its address with the port that was taken.

    Raises PortTaken. `address` is of the loopback network: `Config` takes no other.
    """

    def add(server: grpc.aio.Server) -> None:
        add_ChannelzServicer_to_server(aio.ChannelzServicer(), server)
        if reflection:
            add_reflection(server, (DESCRIPTOR,))

    server = new_server(limits, add)
    return server, listen(server, address, "listen_channelz")
