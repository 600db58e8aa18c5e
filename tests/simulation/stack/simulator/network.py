"""The network between the processes of a simulated cluster, and its faults."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable
from random import Random
from typing import Protocol

from ostraka_server.routing.peers.frames import FrameReader
from ostraka_server.wire.replica_pb2 import Frame
from tests.simulation.faults import Fault
from tests.simulation.network import FLICKER_LOSS, Conditions, Network
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.simulator.sockets import End, Letter, SimulatedListener
from tests.simulation.stack.simulator.storage import Interrupted
from tests.simulation.stack.simulator.streams import ExchangeContext, UnaryContext
from tests.simulation.stack.simulator.tcp import Lines
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

RESETS_PER_LOSS = 0.1
"""A frame of forwarded requests breaks its connection with this fraction of the probability of message loss."""


class Host(Protocol):
    """The endpoint at an address."""

    number: int
    process: Process | None
    listener: SimulatedListener | None

    def boundary(self, where: str) -> bool:
        """Pass a crash point, and return whether the process crashed."""

    def interrupted(self, end: Interrupted) -> None:
        """End the process, which has crashed within an operation of its disk."""

    def overtake(self, source: Host, frame: Frame) -> None:
        """Receive a frame from another node outside of its connection. This runs in the host's process."""

    def start_exchange(self, context: ExchangeContext) -> asyncio.Task[None]:
        """Start the handler of a new stream. This runs in the host's process."""

    def start_unary(self, method: str, request: bytes, context: UnaryContext) -> asyncio.Task[None]:
        """Start the handler of a unary call. This runs in the host's process."""


class Vacancy:
    """A machine on which no process runs. Every address that no host has leads here, and refuses connections."""

    number = 99
    process = listener = None


class Breakable(Protocol):
    """A connection, or one end of it."""

    def process_died(self, process: Process, *, silently: bool) -> None: ...
    def host_died(self, number: int) -> None: ...


class Frames(Network[Letter]):
    """Loses, duplicates and reorders replica messages, as `driver.outbox.MessageTransport` allows.

    Messages that stay in order use their connection. Late and repeated messages bypass it.
    """

    unheard: frozenset[Link] = frozenset()
    """The links on which messages are lost although the connection stays up."""

    def send(self, source: int, target: int, message: Letter) -> None:
        conditions, link = self.conditions, (source, target)
        is_rough = conditions.loss or conditions.duplicate or conditions.straggle or self._flickers(link)
        is_unheard = link in self.unheard

        # The properties of a message parse it, so they are read only if a fault applies.
        if (is_rough or is_unheard) and message.relies_on_tcp:
            self._send_rpc(link, message)
        elif is_unheard and not message.controls_connection:
            self._trace.count(Fault.BARE_QUORUM)
            self._trace.message(source, target, None, message)
        elif not is_rough or message.controls_connection:
            self._sent.append((link, message))
            message.end.post(message.data)
        else:
            super().send(source, target, message)

    def _send_rpc(self, link: Link, message: Letter) -> None:
        """Send requests, responses or a fragment. They rely on TCP, so they are lost only with their connection."""
        is_lost = link in self.unheard
        if message.has_steps:
            is_lost = self._disturb_steps(link, message)

        if is_lost or self._happens(self.conditions.loss * RESETS_PER_LOSS):
            self._trace.count("connection reset under a request")
            message.end.abort()
        else:
            message.end.post(message.data)

    def _disturb_steps(self, link: Link, message: Letter) -> bool:
        """Lose, delay or repeat steps of two-phase commit, as relays and older releases may.

        Return whether the frame does not arrive on its connection.
        """
        conditions = self.conditions
        self._sent.append((link, message))
        is_dropped = self._happens(conditions.loss) or (self._flickers(link) and self._happens(FLICKER_LOSS))
        if is_dropped or link in self.unheard:
            return True

        is_late = self._happens(conditions.straggle)
        if is_late or self._happens(conditions.duplicate):
            self._trace.count("late or repeated step")
            self._post_late(link, message)
        return is_late

    def _post(self, link: Link, message: Letter) -> None:
        if self._happens(self.conditions.straggle):
            self._trace.count(Fault.REORDER)
            self._post_late(link, message)
        else:
            message.end.post(message.data)


class Wires:
    """The whole network. Its addresses are the numbers of the nodes and clients."""

    def __init__(self, timeline: Timeline, random: Random, trace: Trace) -> None:
        self.lines = Lines(timeline, random, trace)
        self.frames = Frames(timeline, random, trace, Conditions(), self._overtake)
        self.hosts: dict[str, Host] = defaultdict(Vacancy)
        """The hosts by client address and by host name."""
        self._numbered: dict[int, Host] = {}
        self.connections: dict[Breakable, None] = {}
        self._timeline = timeline
        self._trace = trace
        self._calmed = 0
        """The number of calls of `calm`."""

    def add(self, host: Host, *names: str) -> None:
        """Make a host reachable under these names."""
        self._numbered[host.number] = host
        self.hosts.update(dict.fromkeys(names, host))

    def remove(self, host: Host) -> None:
        """Make the host's addresses vacant."""
        names = [name for name, owner in self.hosts.items() if owner is host]
        for name in names:
            del self.hosts[name]

    def cut(self, links: Iterable[Link], seconds: float) -> None:
        """Block these links for `seconds`."""
        links = tuple(links)
        calmed_before = self._calmed

        def restore() -> None:
            if self._calmed == calmed_before:  # Otherwise `calm` has ended this block already.
                self.lines.unblock(links)

        self.lines.block(links)
        self._timeline.after(seconds, restore)

    def calm(self) -> None:
        """End all network faults, including those that were scheduled to end later."""
        self._calmed += 1
        self.frames.unheard = frozenset()
        self.lines.calm()
        self.frames.calm()

    def isolate(self, hosts: Iterable[int], others: Iterable[int], seconds: float) -> None:
        """Cut `hosts` off from `others`, in both directions."""
        others = tuple(others)
        links = []
        for host in hosts:
            for other in others:
                links += [(host, other), (other, host)]
        self.cut(links, seconds)

    def break_connections(self, process: Process, *, silently: bool = False) -> None:
        """Break a dead process's connections. Its operating system resets them, unless `silently` is true."""
        for connection in tuple(self.connections):
            connection.process_died(process, silently=silently)

    def reset(self, links: Collection[Link]) -> int:
        """Reset the replica connections between these pairs of hosts, as a proxy would. Return the number of ends."""
        both_directions = {*links, *((target, source) for source, target in links)}
        ends = [end for end in self.connections if isinstance(end, End) and end.link in both_directions]
        for end in ends:
            end.process.happen("reset", end.abort)
        return len(ends)

    def host_died(self, number: int) -> None:
        """Break all connections to a host that has restarted or has been silent for too long."""
        for connection in tuple(self.connections):
            connection.host_died(number)

    def _overtake(self, source: int, target: int, letter: Letter) -> None:
        """Deliver a late or repeated frame outside of its connection."""
        host = self._numbered[target]
        if host.process is not None:
            self._trace.note(f"{source} > {target} late frame {len(letter.data)}")
            (frame,) = FrameReader().feed(letter.data)
            host.process.happen(f"late {source}", lambda: host.overtake(self._numbered[source], frame))
