"""Ends a client's reservations in all shards when one of them has expired.

A request that waits needs no renewals, so a shard cannot detect that its client is frozen until it has granted the
keys. Without this module, every shard in which that client waits would pause for a second, one after another.
"""

from collections.abc import Callable, Collection
from typing import Final

from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.wire.replica_pb2 import Report

REPORTED_CLIENTS_MAX: Final = 10_000
"""The number of clients in one report. The reservations of further clients expire separately."""


class ExpiredClients:
    """Passes the ids of the clients whose reservations have expired to this node's shards and to the other nodes."""

    def __init__(self, end_reservations: Callable[[Collection[int]], None], send_report: Callable[[], object]) -> None:
        """Create the node's part. `end_reservations` ends the reservations of some clients in every local shard."""
        self._end_reservations = end_reservations
        self._send_report = send_report
        self._unreported: list[int] = []

    def add(self, client: int) -> None:
        """Record that a reservation of this client has expired in a local shard."""
        self._end_reservations((client,))
        if len(self._unreported) < REPORTED_CLIENTS_MAX:
            self._unreported.append(client)
            self._send_report()

    def add_to(self, report: Report, /) -> None:
        """Name each client in one report. If that is lost, the client's other reservations expire separately."""
        report.expired_clients.extend(self._unreported)
        self._unreported.clear()

    def receive(self, peer: NodeRecord, report: Report, /) -> None:
        """End the reservations of the clients that another node has named."""
        if report.expired_clients:
            self._end_reservations(frozenset(report.expired_clients))
