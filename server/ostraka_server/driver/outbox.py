"""Collects outgoing replica messages, so that each node receives them in one frame."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from ostraka_server.driver import codec
from ostraka_server.paxos.messages import Heartbeat, HeartbeatAck
from ostraka_server.values import ReplicaId


class Transport(Protocol):
    """Carries replica messages between nodes. It may lose, delay, duplicate and reorder them, but never invents any."""

    def send(self, node: str, messages: Sequence[bytes]) -> None:
        """Send messages to a node without blocking. They are dropped if it is not connected or its queue is full."""


class Outbox:
    """The messages of all groups on a node that have not been sent yet."""

    def __init__(self, transport: Transport) -> None:
        self.batches_heartbeats = False
        """Whether to combine the heartbeats of all groups into one message. The other nodes must support that."""
        self._transport = transport
        self._is_send_scheduled = False
        self._messages: defaultdict[str, list[bytes]] = defaultdict(list)
        self._heartbeats: defaultdict[tuple[str, ReplicaId, ReplicaId, type], list[codec.Beat]] = defaultdict(list)
        """Heartbeats and acknowledgements, by destination node, sender, receiver and message type."""

    def put(self, node: str, group: int, sender: ReplicaId, to: ReplicaId, message: codec.ReplicaMessage) -> None:
        """Queue a message for the next `send`."""
        if self.batches_heartbeats and isinstance(message, Heartbeat | HeartbeatAck):
            self._heartbeats[node, sender, to, type(message)].append((group, message))
        else:
            self._messages[node].append(codec.encode(group, sender, to, message))

    def send_soon(self) -> None:
        """Call `send` in the next iteration of the event loop, so that further messages can share its frames."""
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            asyncio.get_running_loop().call_soon(self.send)

    def send(self) -> None:
        """Send all queued messages."""
        self._is_send_scheduled = False
        if self._heartbeats:
            for (node, sender, to, _), heartbeats in self._heartbeats.items():
                if len(heartbeats) == 1:  # A batch costs three times as much, and a lone read waits for it.
                    self._messages[node].append(codec.encode(heartbeats[0][0], sender, to, heartbeats[0][1]))
                else:
                    self._messages[node].append(codec.encode_beats(sender, to, heartbeats))
            self._heartbeats.clear()
        if self._messages:
            for node, messages in self._messages.items():
                self._transport.send(node, messages)
            self._messages.clear()
