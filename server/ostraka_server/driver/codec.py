"""Encodes and decodes replica messages. Each direction has one table, with one entry per message.

An Accept carries every value that is written, so it is assembled from its parts, with a single copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any

from ostraka_server.paxos import messages as m
from ostraka_server.shard.reads import read_index as r
from ostraka_server.shard.snapshots import messages as s
from ostraka_server.values import Ballot, Entry, Faulty, ReplicaId
from ostraka_server.wire import replica_pb2 as wire
from ostraka_server.wire_fields import field_prefix

AuxiliaryMessage = s.SnapshotMessage | r.ReadIndexMessage
ReplicaMessage = m.Message | AuxiliaryMessage

Addressed = tuple[int, ReplicaId, ReplicaId, ReplicaMessage]
"""A message with its group, sender and receiver, in that order."""

Beat = tuple[int, m.Heartbeat | m.HeartbeatAck]
"""A heartbeat or its acknowledgement, with the number of its group."""

_ACCEPT = wire.Message.ACCEPT_FIELD_NUMBER
_ENTRIES = wire.Accept.ENTRIES_FIELD_NUMBER
_PAYLOAD = wire.Slot.PAYLOAD_FIELD_NUMBER


class MalformedMessage(ValueError):
    """The bytes are not a message that this release knows."""


def encode(group: int, sender: ReplicaId, receiver: ReplicaId, message: ReplicaMessage) -> bytes:
    """Return the serialized `wire.Message` for one message."""
    envelope = _envelope(group, sender, receiver, message.ballot)
    if type(message) is m.Accept:
        return _accept(envelope, message)
    body = wire.Message()
    _ENCODERS[type(message)](body, message)
    return envelope + body.SerializeToString()


@lru_cache(maxsize=4096)
def _envelope(group: int, sender: ReplicaId, receiver: ReplicaId, ballot: Ballot) -> bytes:
    """Return the address fields, which stay the same during a ballot. Protobuf merges concatenated messages."""
    return wire.Message(group=group, sender=sender, receiver=receiver, ballot=_ballot(ballot)).SerializeToString()


def encode_beats(sender: ReplicaId, receiver: ReplicaId, beats: Sequence[Beat]) -> bytes:
    """Return one serialized `wire.Message` for the heartbeats of many groups, or for their acknowledgements."""
    envelope = wire.Message(sender=sender, receiver=receiver)
    body = envelope.beats
    groups, messages = zip(*beats, strict=True)
    body.answers = isinstance(messages[0], m.HeartbeatAck)
    body.group.extend(groups)

    # A ballot's replica is left out: it is the sender of a heartbeat, and the receiver of an acknowledgement.
    body.epoch.extend([message.ballot.epoch for message in messages])
    body.round.extend([message.ballot.round for message in messages])
    body.nonce.extend([message.nonce for message in messages])
    body.decided_through.extend([message.decided_through for message in messages])

    body.behind_groups.extend([group for group, beat in beats if isinstance(beat, m.HeartbeatAck) and beat.is_behind])
    if body.answers:
        body.is_syncing.extend([bool(ack.is_syncing) for ack in messages])
        orphans = [ack.last_orphan for ack in messages]
        if any(orphans):
            body.last_orphan.extend(orphans)
    else:
        unapplied = [heartbeat.unapplied for heartbeat in messages]
        if any(unapplied):
            body.unapplied.extend(unapplied)
    return envelope.SerializeToString()


def decode(data: bytes) -> Addressed:
    """Return the message in a serialized `wire.Message`. Raises MalformedMessage."""
    return _read(_parse(data))


def decode_all(data: bytes) -> Sequence[Addressed]:
    """Return the messages in a serialized `wire.Message`, which may be a batch of the heartbeats of many groups."""
    envelope = _parse(data)
    return _read_beats(envelope) if envelope.HasField("beats") else (_read(envelope),)


def _parse(data: bytes) -> wire.Message:
    try:
        return wire.Message.FromString(data)
    except Exception as error:
        raise MalformedMessage("the bytes are not a valid replica message") from error


def _read_beats(envelope: wire.Message) -> Sequence[Addressed]:
    sender = envelope.sender
    receiver = envelope.receiver
    beats = envelope.beats
    columns = (beats.group, beats.epoch, beats.round, beats.nonce, beats.decided_through)

    # Older releases do not send these columns, and the last two are also left out if they hold only zeros.
    syncing: Sequence[bool | None] = beats.is_syncing or [None] * len(beats.group)
    backlogs = beats.unapplied or [0] * len(beats.group)
    orphans = beats.last_orphan or [0] * len(beats.group)
    lengths = set(map(len, (*columns, syncing, backlogs, orphans)))
    if len(lengths) != 1:
        raise MalformedMessage("a batch of heartbeats has fields of different lengths")

    rows = zip(*columns, strict=True)
    if not beats.answers:
        return [
            (group, sender, receiver, m.Heartbeat(Ballot(epoch, round, sender), nonce, through, unapplied))
            for (group, epoch, round, nonce, through), unapplied in zip(rows, backlogs, strict=True)
        ]
    behind = frozenset(beats.behind_groups)
    acks = [
        m.HeartbeatAck(Ballot(epoch, round, receiver), nonce, through, group in behind, is_syncing, last_orphan)
        for (group, epoch, round, nonce, through), is_syncing, last_orphan in zip(rows, syncing, orphans, strict=True)
    ]
    return [(group, sender, receiver, ack) for group, ack in zip(beats.group, acks, strict=True)]


def _read(envelope: wire.Message) -> Addressed:
    kind = envelope.WhichOneof("body")
    if kind not in _DECODERS:
        raise MalformedMessage("the replica message has no body, or one that this release does not support")
    ballot = _read_ballot(envelope.ballot)
    message = _DECODERS[kind](ballot, getattr(envelope, kind))
    return envelope.group, envelope.sender, envelope.receiver, message


def _ballot(ballot: Ballot) -> wire.Ballot:
    return wire.Ballot(epoch=ballot.epoch, round=ballot.round, replica=ballot.replica)


def _read_ballot(ballot: wire.Ballot) -> Ballot:
    return _shared_ballot(ballot.epoch, ballot.round, ballot.replica)


_shared_ballot = lru_cache(maxsize=4096)(Ballot)
"""Ballots rarely change, and finding one is cheaper than constructing it."""


def _slots(entries: Iterable[Entry]) -> list[wire.Slot]:
    return [wire.Slot(slot=entry.slot, ballot=_ballot(entry.ballot), payload=entry.payload) for entry in entries]


def _read_slots(slots: Iterable[wire.Slot]) -> tuple[Entry, ...]:
    return tuple(Entry(entry.slot, _read_ballot(entry.ballot), entry.payload) for entry in slots)


def _pre_promise(to: wire.Message, message: m.PrePromise) -> None:
    body = to.pre_promise
    body.granted = message.granted
    body.decided_through = message.decided_through
    body.promised.CopyFrom(_ballot(message.promised))


def _promise(to: wire.Message, message: m.Promise) -> None:
    to.promise.accepted.extend(_slots(message.accepted))
    to.promise.decided_through = message.decided_through
    to.promise.faulty.extend(wire.Slot(slot=entry.slot, ballot=_ballot(entry.ballot)) for entry in message.faulty)


def _accept(envelope: bytes, message: m.Accept) -> bytes:
    """Serialize an Accept by hand, because protobuf would copy each payload into a message and out of it again."""
    parts: list[bytes] = []
    for slot, _, payload in message.entries:
        head = wire.Slot(slot=slot).SerializeToString() + field_prefix(_PAYLOAD, len(payload))
        parts += field_prefix(_ENTRIES, len(head) + len(payload)), head, payload
    parts.append(wire.Accept(decided_through=message.decided_through).SerializeToString())
    body_bytes = sum(map(len, parts))
    return b"".join((envelope, field_prefix(_ACCEPT, body_bytes), *parts))


def _read_index_request(to: wire.Message, message: r.ReadIndexRequest) -> None:
    body = to.ask_read_point
    body.nonce = message.nonce
    body.is_watched = message.is_watched


def _read_index_response(to: wire.Message, message: r.ReadIndexResponse) -> None:
    body = to.read_point
    body.nonce = message.nonce
    body.slot = message.slot
    body.decided = message.decided


def _heartbeat(to: wire.Message, message: m.Heartbeat) -> None:
    body = to.heartbeat
    body.nonce = message.nonce
    body.decided_through = message.decided_through
    body.unapplied = message.unapplied


def _heartbeat_ack(to: wire.Message, message: m.HeartbeatAck) -> None:
    body = to.heartbeat_ack
    body.nonce = message.nonce
    body.decided_through = message.decided_through
    body.is_behind = message.is_behind
    body.last_orphan = message.last_orphan
    if message.is_syncing is not None:
        body.is_syncing = message.is_syncing


def _read_heartbeat_ack(ballot: Ballot, ack: wire.HeartbeatAck) -> m.HeartbeatAck:
    is_syncing = ack.is_syncing if ack.HasField("is_syncing") else None
    return m.HeartbeatAck(ballot, ack.nonce, ack.decided_through, ack.is_behind, is_syncing, ack.last_orphan)


def _decided(to: wire.Message, message: m.Decided) -> None:
    to.decided.first = message.first
    to.decided.decided_through = message.decided_through
    to.decided.entries.extend(_slots(message.entries))


def _offer(to: wire.Message, message: s.OfferSnapshot) -> None:
    body = to.offer_snapshot
    body.slot = message.slot
    body.size = message.size
    body.digest = message.digest


def _read_promise(ballot: Ballot, promise: wire.Promise) -> m.Promise:
    faulty = tuple(Faulty(entry.slot, _read_ballot(entry.ballot)) for entry in promise.faulty)
    return m.Promise(ballot, _read_slots(promise.accepted), promise.decided_through, faulty)


_ENCODERS: dict[type, Callable[[wire.Message, Any], object]] = {
    m.PrePrepare: lambda to, x: to.pre_prepare.CopyFrom(wire.PrePrepare(decided_through=x.decided_through)),
    m.PrePromise: _pre_promise,
    m.Prepare: lambda to, x: to.prepare.CopyFrom(wire.Prepare(first=x.first)),
    m.Promise: _promise,
    m.Accepted: lambda to, x: to.accepted.slots.extend(x.slots),
    m.Nack: lambda to, x: to.nack.promised.CopyFrom(_ballot(x.promised)),
    m.Heartbeat: _heartbeat,
    m.HeartbeatAck: _heartbeat_ack,
    m.Fetch: lambda to, x: to.fetch.CopyFrom(wire.Fetch(first=x.first, is_pipelined=x.is_pipelined)),
    m.Decided: _decided,
    m.TakeOver: lambda to, x: to.take_over.SetInParent(),
    m.Probe: lambda to, x: to.probe.CopyFrom(wire.Probe(decided_through=x.decided_through)),
    m.Progress: lambda to, x: to.progress.CopyFrom(
        wire.Progress(decided_through=x.decided_through, accepted=_slots(x.accepted))
    ),
    s.WantSnapshot: lambda to, x: to.want_snapshot.CopyFrom(wire.WantSnapshot(slot=x.slot)),
    s.OfferSnapshot: _offer,
    s.RequestChunk: lambda to, x: to.request_chunk.CopyFrom(wire.RequestChunk(digest=x.digest, offset=x.offset)),
    s.Chunk: lambda to, x: to.chunk.CopyFrom(wire.Chunk(digest=x.digest, offset=x.offset, data=x.data)),
    r.ReadIndexRequest: _read_index_request,
    r.ReadIndexResponse: _read_index_response,
    r.QuorumReadRequest: lambda to, x: to.ask_highest.CopyFrom(wire.AskHighest(nonce=x.nonce)),
    r.QuorumReadDeclined: lambda to, x: to.highest.CopyFrom(wire.Highest(nonce=x.nonce)),
}
"""For each type, the function that writes a message `x` into the `wire.Message` `to`."""

_DECODERS: dict[str, Callable[[Ballot, Any], ReplicaMessage]] = {
    "pre_prepare": lambda b, x: m.PrePrepare(b, x.decided_through),
    "pre_promise": lambda b, x: m.PrePromise(b, x.granted, _read_ballot(x.promised), x.decided_through),
    "prepare": lambda b, x: m.Prepare(b, x.first),
    "promise": _read_promise,
    "accept": lambda b, x: m.Accept(b, tuple(Entry(e.slot, b, e.payload) for e in x.entries), x.decided_through),
    "accepted": lambda b, x: m.Accepted(b, tuple(x.slots)),
    "nack": lambda b, x: m.Nack(b, _read_ballot(x.promised)),
    "heartbeat": lambda b, x: m.Heartbeat(b, x.nonce, x.decided_through, x.unapplied),
    "heartbeat_ack": _read_heartbeat_ack,
    "fetch": lambda b, x: m.Fetch(b, x.first, x.is_pipelined),
    "decided": lambda b, x: m.Decided(b, x.first, _read_slots(x.entries), x.decided_through),
    "take_over": lambda b, x: m.TakeOver(b),
    "probe": lambda b, x: m.Probe(b, x.decided_through),
    "progress": lambda b, x: m.Progress(b, x.decided_through, _read_slots(x.accepted)),
    "want_snapshot": lambda b, x: s.WantSnapshot(b, x.slot),
    "offer_snapshot": lambda b, x: s.OfferSnapshot(b, x.slot, x.size, x.digest),
    "request_chunk": lambda b, x: s.RequestChunk(b, x.digest, x.offset),
    "chunk": lambda b, x: s.Chunk(b, x.digest, x.offset, x.data),
    "ask_read_point": lambda b, x: r.ReadIndexRequest(b, x.nonce, x.is_watched),
    "read_point": lambda b, x: r.ReadIndexResponse(b, x.nonce, x.slot, x.decided),
    "ask_highest": lambda b, x: r.QuorumReadRequest(b, x.nonce),
    "highest": lambda b, x: r.QuorumReadDeclined(b, x.nonce),
}
"""For each kind of body, the function that builds a message from the ballot `b` and the body `x`."""
