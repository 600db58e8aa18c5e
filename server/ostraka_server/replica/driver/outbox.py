"""Collects outgoing replica messages, so that each node receives them in one frame."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum
from typing import Protocol

from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.driver import codec
from ostraka_server.replica.shard.snapshots.messages import Chunk, OfferSnapshot
from ostraka_server.rules.paxos.messages import Accept, Decided, Heartbeat, HeartbeatAck, PrePromise, Progress, Promise


class LaneKind(IntEnum):
    """The kinds of messages that can be large. Each group has a lane of each kind (`peers/send_queue.py`)."""

    PROPOSALS = 1
    COPIES = 2
    ELECTIONS = 3


_LANES_PER_GROUP = 4
"""A lane's number is `group * _LANES_PER_GROUP + kind`. The kinds start at 1, because the number must be positive."""

_LANES: dict[type, LaneKind] = {
    Accept: LaneKind.PROPOSALS,
    Decided: LaneKind.COPIES,
    Chunk: LaneKind.COPIES,
    OfferSnapshot: LaneKind.COPIES,  # The receiver detects lost chunks by this order.
    Promise: LaneKind.ELECTIONS,
    Progress: LaneKind.ELECTIONS,
    PrePromise: LaneKind.ELECTIONS,  # Otherwise a candidate could request promises faster than the link carries them.
}


class MessageTransport(Protocol):
    """Carries replica messages between nodes. It may lose, delay, duplicate and reorder them, but never invents any."""

    def send(self, node: str, messages: Sequence[bytes], lanes: Sequence[int | None]) -> Collection[int]:
        """Send messages to a node without blocking. They are dropped if it is not connected or its queue is full.

        `lanes` has a positive number for each message that may wait for the link. The others overtake such messages.
        Returns the lanes in which messages are now waiting.
        """

    def last_queued_at(self, node: str, lane: int) -> float:
        """Return the latest time at which a message was waiting in a lane, or `-inf`."""


class ReplicaOutbox:
    """The messages of all groups on a node that have not been sent yet."""

    def __init__(self, transport: MessageTransport, on_backlog: Callable[[str, int], None]) -> None:
        """Create the outbox. `on_backlog(node, group)` is called whenever messages may have overtaken proposals."""
        self.batches_heartbeats = False
        """Whether to combine the heartbeats of all groups into one message. The other nodes must support that."""
        self._transport = transport
        self._on_backlog = on_backlog
        self._is_send_scheduled = False
        self._messages: defaultdict[str, list[bytes]] = defaultdict(list)
        self._lanes: defaultdict[str, list[int | None]] = defaultdict(list)
        """The lane of each message in `_messages`, or None if it may overtake the lanes."""
        self._heartbeats: defaultdict[tuple[str, ReplicaId, ReplicaId, type], list[codec.Beat]] = defaultdict(list)
        """Heartbeats and acknowledgements, by destination node, sender, receiver and message type."""

    def put(self, node: str, group: int, sender: ReplicaId, to: ReplicaId, message: codec.ReplicaMessage) -> None:
        """Queue a message for the next `send`."""
        if self.batches_heartbeats and isinstance(message, Heartbeat | HeartbeatAck):
            self._heartbeats[node, sender, to, type(message)].append((group, message))
        else:
            self._messages[node].append(codec.encode(group, sender, to, message))
            kind = _LANES.get(type(message))
            self._lanes[node].append(None if kind is None else group * _LANES_PER_GROUP + kind)

    def last_queued_at(self, node: str, group: int, kind: LaneKind) -> float:
        """Return the latest time at which a group's message of this kind was waiting for a node's link, or `-inf`."""
        return self._transport.last_queued_at(node, group * _LANES_PER_GROUP + kind)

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
                    group, heartbeat = heartbeats[0]
                    self._messages[node].append(codec.encode(group, sender, to, heartbeat))
                else:
                    self._messages[node].append(codec.encode_beats(sender, to, heartbeats))
                self._lanes[node].append(None)
            self._heartbeats.clear()

        if self._messages:
            for node, messages in self._messages.items():
                waiting_lanes = self._transport.send(node, messages, self._lanes.pop(node))
                for lane in waiting_lanes:
                    group, kind = divmod(lane, _LANES_PER_GROUP)
                    if kind == LaneKind.PROPOSALS:
                        self._on_backlog(node, group)
            self._messages.clear()
