"""The channelz service, which exposes gRPC's internal state of servers, connections and RPCs for debugging.

It reveals who is connected, so it has its own port on a loopback address. Filtering by the caller's address on the
client port would not be safe, because a local proxy makes every caller look local.
"""

import grpc
from grpc_channelz.v1.channelz import aio
from grpc_channelz.v1.channelz_pb2 import DESCRIPTOR
from grpc_channelz.v1.channelz_pb2_grpc import add_ChannelzServicer_to_server

from ostraka_server.api.grpc.reflection import add_reflection
from ostraka_server.api.grpc.server import Server, listen, new_server
from ostraka_server.config import Address, Limits


def channelz_server(limits: Limits, address: Address, *, reflection: bool) -> tuple[Server, Address]:
    """Return a server for channelz only, which is not started yet, and the address that it has bound.

    Raises PortTaken. `Config` has already checked that `address` is a loopback address.
    """

    def add(server: grpc.aio.Server) -> None:
        add_ChannelzServicer_to_server(aio.ChannelzServicer(), server)
        if reflection:
            add_reflection(server, (DESCRIPTOR,))

    server = new_server(limits, add, engine="grpcio")
    return server, listen(server, address, "listen_channelz")
