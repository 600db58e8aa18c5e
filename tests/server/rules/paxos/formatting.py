"""Formats messages and entries for transcripts.

README.md in transcripts/ explains the notation.
"""

from collections.abc import Iterable

from ostraka_server.base.values import NO_BALLOT, NO_OP, Ballot, Entry, Faulty
from ostraka_server.rules.epochs import SEAL_TAG, round_before
from ostraka_server.rules.paxos.messages import (
    Accept,
    Accepted,
    Decided,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    Message,
    Nack,
    Prepare,
    PrePrepare,
    PrePromise,
    Probe,
    Progress,
    Promise,
    TakeOver,
)
from ostraka_server.wire import entry_pb2

LISTED_MAX = 8
"""Longer sequences of slots are shown as a range."""


def ballot(of: Ballot) -> str:
    if of == NO_BALLOT:
        return "none"
    epoch = "" if of.epoch == 1 else f"epoch {of.epoch}:"
    return f"{epoch}{of.round - round_before(max(of.epoch, 1))}.{of.replica}"


def slots(of: Iterable[int]) -> str:
    listed = list(of)
    if len(listed) <= LISTED_MAX:
        return " ".join(map(str, listed)) or "none"
    gapless = listed == list(range(listed[0], listed[0] + len(listed)))
    return f"{listed[0]} to {listed[-1]}" if gapless else f"{len(listed)} of {listed[0]} to {listed[-1]}"


def values(of: Iterable[Entry]) -> str:
    """Format slots and payloads, without the ballots."""
    listed = list(of)
    if len(listed) > LISTED_MAX:
        return slots(entry.slot for entry in listed)
    return " ".join(f"{entry.slot}={_payload(entry.payload)}" for entry in listed) or "none"


def entries(of: Iterable[Entry]) -> str:
    listed = list(of)
    if len(listed) > LISTED_MAX:
        return slots(entry.slot for entry in listed)
    return " ".join(f"{values([entry])}@{ballot(entry.ballot)}" for entry in listed) or "none"


def faulty(of: Iterable[Faulty]) -> str:
    """Format the suffix that lists faulty slots, if there are any."""
    listed = " ".join(f"{each.slot}@{ballot(each.ballot)}" for each in of)
    return f", faulty {listed}" if listed else ""


def _payload(payload: bytes) -> str:
    if payload == NO_OP:
        return "no-op"
    if payload.startswith(SEAL_TAG):
        seal = entry_pb2.Entry.FromString(payload).seal
        return f"seal({seal.epoch}>{','.join(str(voter.replica) for voter in seal.voters)})"
    return payload.decode() if len(payload) <= LISTED_MAX else f"({len(payload)} bytes)"


def title(message: Message) -> str:
    """Format the type and ballot of a message."""
    return f"{type(message).__name__} {ballot(message.ballot)}"


def message(of: Message) -> str:
    """Format a message with all its fields."""
    return f"{title(of)}{_body(of)}"


def _body(of: Message) -> str:
    match of:
        case PrePrepare() | Probe():
            return f", decided through {of.decided_through}"
        case PrePromise():
            result = "yes" if of.granted else f"no, promised {ballot(of.promised)}"
            return f": {result}, decided through {of.decided_through}"
        case Prepare() | Fetch():
            return f" from slot {of.first}"
        case Promise():
            return f": accepted {entries(of.accepted)}{faulty(of.faulty)}, decided through {of.decided_through}"
        case Accept():
            return f": {values(of.entries)}, decided through {of.decided_through}"
        case Accepted():
            return f": {slots(of.slots)}"
        case Nack():
            return f": promised {ballot(of.promised)}"
        case HeartbeatAck() if of.last_orphan:
            return f" nonce {of.nonce}, decided through {of.decided_through}, orphans through {of.last_orphan}"
        case Heartbeat() | HeartbeatAck():
            return f" nonce {of.nonce}, decided through {of.decided_through}"
        case Decided():
            return f": {entries(of.entries)}, of {of.decided_through}"
        case Progress():
            return f": decided through {of.decided_through}, accepted {entries(of.accepted)}"
        case TakeOver():
            return ""
