"""What a node is put into: time, chance, disk and network. The simulator has its own."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random, SystemRandom

from ostraka.clock import BootClock, Clock, SystemWallClock, WallClock, cpu_seconds
from ostraka.transport import Transport
from ostraka.transport.grpc import GrpcTransport
from ostraka_server.config import Config
from ostraka_server.disk.directory.storage import FileStorage, Storage
from ostraka_server.peers.sockets import Sockets, TcpSockets
from ostraka_server.tls.certificates import Certificates


@dataclass(frozen=True, slots=True)
class Surroundings:
    """Of one node."""

    clock: Clock
    wall: WallClock
    random: Random
    storage: Storage
    sockets: Sockets
    """To and from other nodes' replicas."""
    clients: Transport
    """To other nodes' gateways, as a client reaches them."""
    cpu_seconds: Callable[[], float] = float
    """Processor time that this process has used so far; 0 where nobody counts it."""


def this_machine(config: Config, certificates: Certificates | None) -> Surroundings:
    """What a node really runs in. To be called on its event loop. `certificates`: None without TLS."""
    clock = BootClock()
    return Surroundings(
        clock=clock,
        wall=SystemWallClock(),
        random=SystemRandom(),
        storage=FileStorage(config.data_dir),
        sockets=TcpSockets(clock, certificates),
        clients=GrpcTransport(tls=certificates.as_client if certificates else None),
        cpu_seconds=cpu_seconds,
    )
