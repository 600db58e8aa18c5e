"""Epochs, which are the sections of a group's log that have a fixed set of voters, and the seals that end them.

Consensus and the state machine both need these definitions, and must not import each other.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from ostraka_server.base.values import Ballot, Entry, ReplicaId
from ostraka_server.wire import entry_pb2 as wire

FIRST_EPOCH: Final = 1

ROUNDS_PER_EPOCH: Final = 10**9
"""Each epoch has its own range of ballot rounds, so that round and replica ID alone order all ballots of a group."""

SEAL_TAG: Final = bytes([wire.Entry.SEAL_FIELD_NUMBER << 3 | 2])
"""The first byte of a seal's payload: the protobuf tag of `Entry.seal`. No other payload has to be parsed."""

type Voters = Mapping[ReplicaId, str]
"""The replicas that vote in an epoch, each with the name of its node."""


class Configuration(NamedTuple):
    """An epoch of a group and its voters. Every other replica of the group is a learner."""

    epoch: int
    voters: Voters
    began: int = 0
    """The slot after which the epoch began: that of a seal, of the split that created the group, or 0."""


def round_before(epoch: int) -> int:
    """Return the number just below the first ballot round of an epoch."""
    return (epoch - 1) * ROUNDS_PER_EPOCH


def recovery_ballot(epoch: int) -> Ballot:
    """Return the ballot with which a recovery freezes replicas in `epoch`. No candidate has the replica ID 0."""
    return Ballot(epoch, round_before(epoch) + 1, 0)


def encode_voters(voters: Voters) -> list[wire.Voter]:
    """Convert voters to their protobuf form, in a deterministic order."""
    return [wire.Voter(replica=replica, node=node) for replica, node in sorted(voters.items())]


def encode_seal(epoch: int, voters: Voters, *, forced: bool = False) -> bytes:
    """Return the bytes with which an entry's payload must begin to end `epoch` and name the next `voters`.

    The other fields of the entry are appended. Protobuf merges concatenated messages.
    """
    return wire.Entry(seal=wire.Seal(epoch=epoch, voters=encode_voters(voters), forced=forced)).SerializeToString()


def next_configuration(epoch: int, slot: int, payload: bytes) -> Configuration | None:
    """Return the configuration that follows if `payload` is decided for `slot` in `epoch`, or None if the epoch stays.

    A seal has no effect if it is malformed, is for another epoch, or names no voter or an invalid one. A forced
    seal also ends any epoch before the one that it names.
    """
    if not payload.startswith(SEAL_TAG):
        return None
    try:
        seal = wire.Entry.FromString(payload).seal
    except DecodeError:
        return None

    voters = {voter.replica: voter.node for voter in seal.voters}
    is_for_epoch = seal.epoch == epoch or (seal.forced and seal.epoch > epoch)
    has_valid_voters = bool(voters) and 0 not in voters
    return Configuration(seal.epoch + 1, voters, slot) if is_for_epoch and has_valid_voters else None


def ends_epoch(entry: Entry) -> bool:
    """Return whether deciding this entry ends the epoch of its ballot, which is the epoch in which it is decided."""
    return next_configuration(entry.ballot.epoch, entry.slot, entry.payload) is not None
