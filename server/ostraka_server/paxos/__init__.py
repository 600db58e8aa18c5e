"""Multi-Paxos without I/O. DESIGN.md describes the design and lists the invariants."""

from ostraka_server.paxos.acceptor import Durable
from ostraka_server.paxos.config import PaxosConfig
from ostraka_server.paxos.ready import Ready, ServeDecided
from ostraka_server.paxos.replica import Replica

__all__ = [
    "Durable",
    "PaxosConfig",
    "Ready",
    "Replica",
    "ServeDecided",
]
