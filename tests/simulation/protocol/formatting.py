"""Formats messages for the trace like `str`, but about three times faster for the most frequent types."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck
from tests.simulation.protocol.machine import Packet


def text(message: Packet) -> str:
    """Return the same text as `str(message)`."""
    return _TEXTS.get(type(message), str)(message)


@lru_cache(maxsize=64)
def _ballot_text(ballot: Ballot) -> str:
    return repr(ballot)


_TEXTS: dict[type, Callable[[Any], str]] = {
    Accept: lambda x: (
        f"Accept(ballot={_ballot_text(x.ballot)}, entries={x.entries!r}, decided_through={x.decided_through})"
    ),
    Accepted: lambda x: f"Accepted(ballot={_ballot_text(x.ballot)}, slots={x.slots!r})",
    Heartbeat: lambda x: (
        f"Heartbeat(ballot={_ballot_text(x.ballot)}, nonce={x.nonce}, decided_through={x.decided_through})"
    ),
    HeartbeatAck: lambda x: (
        f"HeartbeatAck(ballot={_ballot_text(x.ballot)}, nonce={x.nonce}, decided_through={x.decided_through})"
    ),
}
