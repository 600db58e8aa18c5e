"""Lists the links between the nodes, for `ostraka status --links` and the status page."""

from collections.abc import Mapping
from typing import NamedTuple

from ostraka._protocol.health.reports import natural_order
from ostraka.v1.cluster_pb2 import StatusResponse

BUSY_BYTES = 64 << 10
"""A link with at least this backlog is busy. Smaller backlogs come and go, and would keep reordering the list."""


class LinkRow(NamedTuple):
    """One direction of a link, as its sender reports it."""

    sender: str
    receiver: str
    state: str
    """One of "down", "busy" and "up"."""
    round_trip_ms: float | None
    unsent_bytes: int


def list_links(statuses: Mapping[str, StatusResponse]) -> list[LinkRow]:
    """Return the links of the nodes with these names. Those that are down come first, and then the busy ones."""
    by_state: dict[str, list[LinkRow]] = {"down": [], "busy": [], "up": []}
    for sender in sorted(statuses, key=natural_order):
        for link in sorted(statuses[sender].links, key=lambda link: natural_order(link.node)):
            if not link.up:
                state = "down"
            elif link.unsent_bytes >= BUSY_BYTES:
                state = "busy"
            else:
                state = "up"
            by_state[state].append(LinkRow(sender, link.node, state, link.round_trip_ms or None, link.unsent_bytes))
    return [row for rows in by_state.values() for row in rows]
