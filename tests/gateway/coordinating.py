"""A coordinator of transactions for a node that stands alone."""

from __future__ import annotations

from collections.abc import Callable

from ostraka.clock import Clock
from ostraka_server.calls.call import Call
from ostraka_server.coordination.merges import MERGES
from ostraka_server.coordination.scatter import ScatterGather
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.coordinator import Coordinator
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.router import Router


def coordinator_of(begin: Callable[[Call], None], router: Router, clock: Clock) -> Coordinator:
    """Which nobody hears."""
    return Coordinator(Asking(begin, router, lambda *_: None, 1, clock), router, clock)


def scatter_of(gateway: Gateway, clock: Clock) -> ScatterGather:
    """Return the scatter/gather that a node with this gateway has."""
    return ScatterGather(MERGES, gateway, gateway._limits.range_response_bytes_max, clock)
