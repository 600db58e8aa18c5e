"""Encodes and decodes replica messages. Each direction has one table, with one entry per message.

An Accept carries every value that is written, so it is assembled from its parts, with a single copy.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any

from ostraka_server.base.values import Ballot, Entry, Faulty, ReplicaId
from ostraka_server.base.wire_fields import field_prefix
from ostraka_server.replica.driver.volatile_vote import VolatileVote
from ostraka_server.replica.shard.reads import read_index
from ostraka_server.replica.shard.snapshots import messages as snapshots
from ostraka_server.rules.paxos import messages as paxos
from ostraka_server.wire import replica_pb2 as wire

AuxiliaryMessage = snapshots.SnapshotMessage | read_index.ReadIndexMessage
ReplicaMessage = paxos.Message | VolatileVote | AuxiliaryMessage

type Addressed = tuple[int, ReplicaId, ReplicaId, ReplicaMessage]
"""A message with its group, sender and receiver, in that order."""

type Beat = tuple[int, paxos.Heartbeat | paxos.HeartbeatAck]
"""A heartbeat or its acknowledgement, with the number of its group."""

_ACCEPT = wire.Message.ACCEPT_FIELD_NUMBER
_ENTRIES = wire.Accept.ENTRIES_FIELD_NUMBER
_PAYLOAD = wire.Slot.PAYLOAD_FIELD_NUMBER


class MalformedMessage(ValueError):
    """The bytes are not a message that this release knows."""


def encode(group: int, sender: ReplicaId, receiver: ReplicaId, message: ReplicaMessage) -> bytes:
    """Return the serialized `wire.Message` for one message."""
    address = _encode_address(group, sender, receiver, message.ballot)
    if type(message) is paxos.Accept:
        return _encode_accept(address, message)
    body = wire.Message()
    _ENCODERS[type(message)](body, message)
    return address + body.SerializeToString()


@lru_cache(maxsize=4096)
def _encode_address(group: int, sender: ReplicaId, receiver: ReplicaId, ballot: Ballot) -> bytes:
    """Return the address fields, which stay the same during a ballot. Protobuf merges concatenated messages."""
    return wire.Message(group=group, sender=sender, receiver=receiver, ballot=_wire_ballot(ballot)).SerializeToString()


def encode_beats(sender: ReplicaId, receiver: ReplicaId, beats: Sequence[Beat]) -> bytes:
    """Return one serialized `wire.Message` for the heartbeats of many groups, or for their acknowledgements.

    `beats` must not be empty, or mix the two kinds. The message stores them in columns: each field is a list with one
    item per beat. The exceptions are `answers`, which marks acknowledgements, and `behind_groups`, which lists groups.
    A field is empty if the kind lacks it. `last_orphan` and `unapplied` are also empty if all their items would be 0.
    """
    envelope = wire.Message(sender=sender, receiver=receiver)
    body = envelope.beats
    groups, messages = zip(*beats, strict=True)
    body.answers = isinstance(messages[0], paxos.HeartbeatAck)
    body.group.extend(groups)

    # A ballot's replica is left out: it is the sender of a heartbeat, and the receiver of an acknowledgement.
    body.epoch.extend([message.ballot.epoch for message in messages])
    body.round.extend([message.ballot.round for message in messages])
    body.nonce.extend([message.nonce for message in messages])
    body.decided_through.extend([message.decided_through for message in messages])

    body.behind_groups.extend(
        [group for group, beat in beats if isinstance(beat, paxos.HeartbeatAck) and beat.is_behind]
    )
    if body.answers:
        body.is_syncing.extend([ack.is_syncing for ack in messages])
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
    return _decode_message(_parse(data))


def decode_all(data: bytes) -> Sequence[Addressed]:
    """Return the messages in a serialized `wire.Message`, which may be a batch of the heartbeats of many groups."""
    envelope = _parse(data)
    return _decode_beats(envelope) if envelope.HasField("beats") else (_decode_message(envelope),)


def _parse(data: bytes) -> wire.Message:
    try:
        return wire.Message.FromString(data)
    except Exception as error:
        raise MalformedMessage("the bytes are not a valid replica message") from error


def _decode_beats(envelope: wire.Message) -> Sequence[Addressed]:
    sender = envelope.sender
    receiver = envelope.receiver
    beats = envelope.beats
    columns = (beats.group, beats.epoch, beats.round, beats.nonce, beats.decided_through)

    # Heartbeats have no `is_syncing`, and the other two columns are left out if they hold only zeros.
    syncing = beats.is_syncing or [False] * len(beats.group)
    backlogs = beats.unapplied or [0] * len(beats.group)
    orphans = beats.last_orphan or [0] * len(beats.group)
    lengths = set(map(len, (*columns, syncing, backlogs, orphans)))
    if len(lengths) != 1:
        raise MalformedMessage("a batch of heartbeats has fields of different lengths")

    rows = zip(*columns, strict=True)
    if not beats.answers:
        return [
            (group, sender, receiver, paxos.Heartbeat(Ballot(epoch, round, sender), nonce, through, unapplied))
            for (group, epoch, round, nonce, through), unapplied in zip(rows, backlogs, strict=True)
        ]
    behind = frozenset(beats.behind_groups)
    acks = [
        paxos.HeartbeatAck(Ballot(epoch, round, receiver), nonce, through, group in behind, is_syncing, last_orphan)
        for (group, epoch, round, nonce, through), is_syncing, last_orphan in zip(rows, syncing, orphans, strict=True)
    ]
    return [(group, sender, receiver, ack) for group, ack in zip(beats.group, acks, strict=True)]


def _decode_message(envelope: wire.Message) -> Addressed:
    kind = envelope.WhichOneof("body")
    if kind not in _DECODERS:
        raise MalformedMessage("the replica message has no body, or one that this release does not support")
    ballot = _decode_ballot(envelope.ballot)
    message = _DECODERS[kind](ballot, getattr(envelope, kind))
    return envelope.group, envelope.sender, envelope.receiver, message


def _wire_ballot(ballot: Ballot) -> wire.Ballot:
    return wire.Ballot(epoch=ballot.epoch, round=ballot.round, replica=ballot.replica)


def _decode_ballot(ballot: wire.Ballot) -> Ballot:
    return _shared_ballot(ballot.epoch, ballot.round, ballot.replica)


_shared_ballot = lru_cache(maxsize=4096)(Ballot)
"""Ballots rarely change, and finding one is cheaper than constructing it."""


def _wire_slots(entries: Iterable[Entry]) -> list[wire.Slot]:
    return [wire.Slot(slot=entry.slot, ballot=_wire_ballot(entry.ballot), payload=entry.payload) for entry in entries]


def _decode_slots(slots: Iterable[wire.Slot]) -> tuple[Entry, ...]:
    return tuple(Entry(entry.slot, _decode_ballot(entry.ballot), entry.payload) for entry in slots)


def _write_pre_promise(out: wire.Message, message: paxos.PrePromise) -> None:
    body = out.pre_promise
    body.granted = message.granted
    body.decided_through = message.decided_through
    body.promised.CopyFrom(_wire_ballot(message.promised))


def _write_promise(out: wire.Message, message: paxos.Promise) -> None:
    out.promise.accepted.extend(_wire_slots(message.accepted))
    out.promise.decided_through = message.decided_through
    out.promise.faulty.extend(wire.Slot(slot=entry.slot, ballot=_wire_ballot(entry.ballot)) for entry in message.faulty)


def _encode_accept(address: bytes, message: paxos.Accept) -> bytes:
    """Serialize an Accept by hand, because protobuf would copy each payload into a message and out of it again.

    The result has this structure. Its entries have no ballots, because they share the one in the address.

        address, accept { entries { slot, payload }, entries { slot, payload }, ..., decided_through }
    """
    parts: list[bytes] = []
    for slot, _, payload in message.entries:
        head = wire.Slot(slot=slot).SerializeToString() + field_prefix(_PAYLOAD, len(payload))
        parts += field_prefix(_ENTRIES, len(head) + len(payload)), head, payload
    parts.append(wire.Accept(decided_through=message.decided_through).SerializeToString())
    body_bytes = sum(map(len, parts))
    return b"".join((address, field_prefix(_ACCEPT, body_bytes), *parts))


def _write_read_index_request(out: wire.Message, message: read_index.ReadIndexRequest) -> None:
    body = out.ask_read_point
    body.nonce = message.nonce
    body.is_watched = message.is_watched


def _write_read_index_response(out: wire.Message, message: read_index.ReadIndexResponse) -> None:
    body = out.read_point
    body.nonce = message.nonce
    body.slot = message.slot
    body.decided = message.decided


def _write_heartbeat(out: wire.Message, message: paxos.Heartbeat) -> None:
    body = out.heartbeat
    body.nonce = message.nonce
    body.decided_through = message.decided_through
    body.unapplied = message.unapplied


def _write_heartbeat_ack(out: wire.Message, message: paxos.HeartbeatAck) -> None:
    body = out.heartbeat_ack
    body.nonce = message.nonce
    body.decided_through = message.decided_through
    body.is_behind = message.is_behind
    body.last_orphan = message.last_orphan
    body.is_syncing = message.is_syncing


def _write_decided(out: wire.Message, message: paxos.Decided) -> None:
    out.decided.first = message.first
    out.decided.decided_through = message.decided_through
    out.decided.entries.extend(_wire_slots(message.entries))


def _write_offer(out: wire.Message, message: snapshots.OfferSnapshot) -> None:
    body = out.offer_snapshot
    body.slot = message.slot
    body.size = message.size
    body.digest = message.digest


def _decode_promise(ballot: Ballot, promise: wire.Promise) -> paxos.Promise:
    faulty = tuple(Faulty(entry.slot, _decode_ballot(entry.ballot)) for entry in promise.faulty)
    return paxos.Promise(ballot, _decode_slots(promise.accepted), promise.decided_through, faulty)


def _decode_accept(ballot: Ballot, accept: wire.Accept) -> paxos.Accept:
    return paxos.Accept(
        ballot, tuple(Entry(entry.slot, ballot, entry.payload) for entry in accept.entries), accept.decided_through
    )


def _decode_heartbeat_ack(ballot: Ballot, ack: wire.HeartbeatAck) -> paxos.HeartbeatAck:
    return paxos.HeartbeatAck(ballot, ack.nonce, ack.decided_through, ack.is_behind, ack.is_syncing, ack.last_orphan)


_ENCODERS: dict[type, Callable[[wire.Message, Any], object]] = {
    paxos.PrePrepare: lambda out, message: out.pre_prepare.CopyFrom(
        wire.PrePrepare(decided_through=message.decided_through)
    ),
    paxos.PrePromise: _write_pre_promise,
    paxos.Prepare: lambda out, message: out.prepare.CopyFrom(wire.Prepare(first=message.first)),
    paxos.Promise: _write_promise,
    paxos.Accepted: lambda out, message: out.accepted.slots.extend(message.slots),
    VolatileVote: lambda out, message: out.volatile_vote.slots.extend(message.slots),
    paxos.Nack: lambda out, message: out.nack.promised.CopyFrom(_wire_ballot(message.promised)),
    paxos.Heartbeat: _write_heartbeat,
    paxos.HeartbeatAck: _write_heartbeat_ack,
    paxos.Fetch: lambda out, message: out.fetch.CopyFrom(wire.Fetch(first=message.first)),
    paxos.Decided: _write_decided,
    paxos.TakeOver: lambda out, message: out.take_over.SetInParent(),
    paxos.Probe: lambda out, message: out.probe.CopyFrom(wire.Probe(decided_through=message.decided_through)),
    paxos.Progress: lambda out, message: out.progress.CopyFrom(
        wire.Progress(decided_through=message.decided_through, accepted=_wire_slots(message.accepted))
    ),
    snapshots.WantSnapshot: lambda out, message: out.want_snapshot.CopyFrom(wire.WantSnapshot(slot=message.slot)),
    snapshots.OfferSnapshot: _write_offer,
    snapshots.RequestChunk: lambda out, message: out.request_chunk.CopyFrom(
        wire.RequestChunk(digest=message.digest, offset=message.offset)
    ),
    snapshots.Chunk: lambda out, message: out.chunk.CopyFrom(
        wire.Chunk(digest=message.digest, offset=message.offset, data=message.data)
    ),
    read_index.ReadIndexRequest: _write_read_index_request,
    read_index.ReadIndexResponse: _write_read_index_response,
}
"""For each type, the function that writes a message into an empty `wire.Message`."""

_DECODERS: dict[str, Callable[[Ballot, Any], ReplicaMessage]] = {
    "pre_prepare": lambda ballot, body: paxos.PrePrepare(ballot, body.decided_through),
    "pre_promise": lambda ballot, body: paxos.PrePromise(
        ballot, body.granted, _decode_ballot(body.promised), body.decided_through
    ),
    "prepare": lambda ballot, body: paxos.Prepare(ballot, body.first),
    "promise": _decode_promise,
    "accept": _decode_accept,
    "accepted": lambda ballot, body: paxos.Accepted(ballot, tuple(body.slots)),
    "volatile_vote": lambda ballot, body: VolatileVote(ballot, tuple(body.slots)),
    "nack": lambda ballot, body: paxos.Nack(ballot, _decode_ballot(body.promised)),
    "heartbeat": lambda ballot, body: paxos.Heartbeat(ballot, body.nonce, body.decided_through, body.unapplied),
    "heartbeat_ack": _decode_heartbeat_ack,
    "fetch": lambda ballot, body: paxos.Fetch(ballot, body.first),
    "decided": lambda ballot, body: paxos.Decided(
        ballot, body.first, _decode_slots(body.entries), body.decided_through
    ),
    "take_over": lambda ballot, body: paxos.TakeOver(ballot),
    "probe": lambda ballot, body: paxos.Probe(ballot, body.decided_through),
    "progress": lambda ballot, body: paxos.Progress(ballot, body.decided_through, _decode_slots(body.accepted)),
    "want_snapshot": lambda ballot, body: snapshots.WantSnapshot(ballot, body.slot),
    "offer_snapshot": lambda ballot, body: snapshots.OfferSnapshot(ballot, body.slot, body.size, body.digest),
    "request_chunk": lambda ballot, body: snapshots.RequestChunk(ballot, body.digest, body.offset),
    "chunk": lambda ballot, body: snapshots.Chunk(ballot, body.digest, body.offset, body.data),
    "ask_read_point": lambda ballot, body: read_index.ReadIndexRequest(ballot, body.nonce, body.is_watched),
    "read_point": lambda ballot, body: read_index.ReadIndexResponse(ballot, body.nonce, body.slot, body.decided),
}
"""For each kind of body, the function that builds a message from the ballot and the body."""
