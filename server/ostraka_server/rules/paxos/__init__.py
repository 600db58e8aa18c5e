"""Multi-Paxos without I/O. DESIGN.md describes the design and lists the invariants."""

from ostraka_server.rules.paxos.acceptor import Durable
from ostraka_server.rules.paxos.config import PaxosConfig
from ostraka_server.rules.paxos.ready import Ready, ServeDecided
from ostraka_server.rules.paxos.replica import Replica

__all__ = [
    "Durable",
    "PaxosConfig",
    "Ready",
    "Replica",
    "ServeDecided",
]
