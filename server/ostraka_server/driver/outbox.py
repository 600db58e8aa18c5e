"""What a turn has to say to other nodes, until it is sent. Heartbeats of many groups leave as one message."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from ostraka_server.driver import codec
from ostraka_server.paxos.messages import Heartbeat, HeartbeatAck
from ostraka_server.values import ReplicaId


class Transport(Protocol):
    """Carries replica messages between nodes. May lose, delay, repeat and reorder them; never invents any."""

    def send(self, node: str, messages: Sequence[bytes]) -> None:
        """Send to a node. Never blocks: what does not fit its bounded queue, or has no connection, is dropped."""


class Outbox:
    """Of one node."""

    def __init__(self, transport: Transport) -> None:
        self.gathers = False
        """Whether heartbeats leave together: where the others know such messages."""
        self._transport = transport
        self._sends_soon = False
        self._messages: defaultdict[str, list[bytes]] = defaultdict(list)
        self._beats: defaultdict[tuple[str, ReplicaId, ReplicaId, type], list[codec.Beat]] = defaultdict(list)
        """Heartbeats, and answers to them, by who says them to whom."""

    def put(self, node: str, group: int, sender: ReplicaId, to: ReplicaId, message: codec.ReplicaMessage) -> None:
        """For the next `send`."""
        if self.gathers and isinstance(message, Heartbeat | HeartbeatAck):
            self._beats[node, sender, to, type(message)].append((group, message))
        else:
            self._messages[node].append(codec.encode(group, sender, to, message))

    def send_soon(self) -> None:
        """Send all of it, with what else this turn of the event loop brings."""
        if not self._sends_soon:
            self._sends_soon = True
            asyncio.get_running_loop().call_soon(self.send)

    def send(self) -> None:
        """Send all of it."""
        self._sends_soon = False
        for (node, sender, to, _), beats in self._beats.items():
            self._messages[node].append(codec.encode_beats(sender, to, beats))
        self._beats.clear()
        for node, messages in self._messages.items():
            self._transport.send(node, messages)
        self._messages.clear()
