"""A coordinator of transactions for a node that stands alone."""

from __future__ import annotations

from collections.abc import Callable

from ostraka.clock import Clock
from ostraka_server.calls.call import Call
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.coordinator import Coordinator
from ostraka_server.gateway.router import Router


def coordinator_of(begin: Callable[[Call], None], router: Router, clock: Clock) -> Coordinator:
    """Which nobody hears."""
    return Coordinator(Asking(begin, router, lambda *_: None, 1, clock), router, clock)
