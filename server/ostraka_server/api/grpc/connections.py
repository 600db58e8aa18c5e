"""Notices when a gRPC server is at its limit of connections. gRPC closes further ones without any notification."""

from __future__ import annotations

import os
from math import inf
from types import SimpleNamespace

from grpc_channelz.v1.channelz import ChannelzServicer
from grpc_channelz.v1.channelz_pb2 import GetServerSocketsRequest, GetServersRequest

from ostraka.clock import Clock

COUNT_INTERVAL_S = 5.0
"""The shortest time between two counts. A count takes time in proportion to the number of connections."""

_IGNORES_ERRORS = SimpleNamespace(set_code=lambda code: None, set_details=lambda details: None)
"""The context of a call to channelz. The call then returns None if it fails, as it does for a stopped server."""


class ConnectionLimit:
    """Counts the connections of this process's gRPC servers from time to time."""

    def __init__(self, connections_max: int, clock: Clock) -> None:
        self._connections_max = connections_max
        self._clock = clock
        self._counted_at = -inf
        self._times_reached = 0

    def times_reached(self) -> int:
        """Return how often a server has been found at the limit."""
        if self._clock.now() >= self._counted_at + COUNT_INTERVAL_S:
            self._counted_at = self._clock.now()
            self._times_reached += self._may_be_reached() and _most_connections() >= self._connections_max
        return self._times_reached

    def _may_be_reached(self) -> bool:
        """Return whether the process has enough open files. That is much cheaper to find out."""
        try:
            return len(os.listdir("/dev/fd")) >= self._connections_max
        except OSError:
            return True


def _most_connections() -> int:
    found = ChannelzServicer.GetServers(GetServersRequest(), _IGNORES_ERRORS)
    return max((_connections_of(server.ref.server_id) for server in (found.server if found else ())), default=0)


def _connections_of(server: int) -> int:
    count, request = 0, GetServerSocketsRequest(server_id=server)
    while (page := ChannelzServicer.GetServerSockets(request, _IGNORES_ERRORS)) is not None and page.socket_ref:
        count += len(page.socket_ref)
        request.start_socket_id = page.socket_ref[-1].socket_id + 1
    return count
