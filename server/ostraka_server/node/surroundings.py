"""The interfaces through which a node uses time, randomness, the disk and the network."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random, SystemRandom
from typing import TYPE_CHECKING

from ostraka._transport import Transport
from ostraka._transport.grpc import GrpcTransport
from ostraka._util.clock import BootClock, Clock, SystemWallClock, WallClock, cpu_seconds
from ostraka_server.base.config import Config
from ostraka_server.replica.disk.directory.storage import FileStorage, Storage
from ostraka_server.replica.disk.files_in_use import FilesInUse
from ostraka_server.routing.peers.sockets import Sockets, TcpSockets
from ostraka_server.services.status.thread_waits import ThreadWaits, thread_waits

if TYPE_CHECKING:
    from ostraka_server.base.tls.certificates import Certificates


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The environment of one node. The simulator passes its own implementations."""

    clock: Clock
    wall: WallClock
    random: Random
    storage: Storage
    sockets: Sockets
    """Makes and accepts the replica connections between nodes."""
    clients: Transport
    """Connects to the client ports of other nodes, for probes and for RPCs to a node without a replica connection."""
    cpu_seconds: Callable[[], float] = lambda: 0.0
    """Returns the CPU time that this process has used. The default always returns 0."""
    thread_waits: Callable[[], ThreadWaits] = ThreadWaits
    """Returns what the calling thread has waited for. The default reports nothing."""


def this_machine(config: Config, certificates: Certificates | None, in_use: FilesInUse | None = None) -> Surroundings:
    """Return the real environment. Call this on the node's event loop. `certificates` is None without TLS."""
    clock = BootClock()
    return Surroundings(
        clock=clock,
        wall=SystemWallClock(),
        random=SystemRandom(),
        storage=FileStorage(config.data_dir, in_use),
        sockets=TcpSockets(clock, certificates),
        clients=GrpcTransport(tls=certificates.as_client if certificates else None),
        cpu_seconds=cpu_seconds,
        thread_waits=thread_waits,
    )
