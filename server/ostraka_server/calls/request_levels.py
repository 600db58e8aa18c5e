"""Records the feature level (cluster version) that each request field added after the first release requires.

An older node skips a field that it does not know. If a leader proposed such a field, old and new replicas would execute
the same entry differently and diverge. Every field and enum value that a release lacks is therefore listed in this
module, either in `GUARDED` or in `IGNORABLE`. A field inside a guarded message needs no entry of its own unless it was
added later than the message. `tests/upgrade/test_requests.py` compares both tables with the stored releases.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka_server.calls.call import Call
from ostraka_server.commands.table import (
    ACQUIRE,
    CROSS_SHARD_TXNS,
    INCREMENT,
    LEASED_PUT,
    RESERVE,
    SPECS,
    STAGE,
    UPDATE,
)
from ostraka_server.levels import Level


class Feature(NamedTuple):
    """A part of the API that a shard accepts only once it has been upgraded to the feature level `level`."""

    level: Level
    description: str
    """Names the feature in the caller's terms, as the subject of an error message."""
    writes_only: bool = False
    """True if a read may use the feature at any level, because one node answers it from state that every level has."""


_COMMANDS = {spec: Feature(spec.level, spec.feature) for spec in SPECS.values() if spec.level > Level.FIRST}
_CROSS_SHARD = _COMMANDS[STAGE]
_PRIORITIES = Feature(Level.TXN_PRIORITIES, "a priority among cross-shard transactions")
_UNCONFIRMED = Feature(Level.RELEASE_0_6, "the option `unconfirmed` inside a transaction", writes_only=True)

GUARDED: Final[Mapping[str, Feature]] = {
    **{f"ostraka.v1.Command.{spec.name}": feature for spec, feature in _COMMANDS.items()},
    "ostraka.v1.Command.actor": Feature(Level.LEASE_OWNERS, "a lease that belongs to a user", writes_only=True),
    "ostraka.v1.Operation.leased_put": _COMMANDS[LEASED_PUT],
    "ostraka.v1.Operation.update": _COMMANDS[UPDATE],
    "ostraka.v1.OperationResponse.update": _COMMANDS[UPDATE],  # A commit carries the responses of other shards.
    "ostraka.v1.Operation.increment": _COMMANDS[INCREMENT],
    "ostraka.v1.CommitRequest.out_of_bounds": _COMMANDS[INCREMENT],
    "ostraka.v1.CommitRequest.failure": Feature(Level.SAVED_FAILURES, "saving the error of a cross-shard transaction"),
    "ostraka.v1.Attempt.priority_ms": _PRIORITIES,
    "ostraka.v1.StageRequest.holds_nothing": _PRIORITIES,
    "ostraka.v1.Attempt.is_read": Feature(Level.RELEASE_0_5, "a cross-shard read that does not wait for its anchor"),
    "ostraka.v1.Part.members": _COMMANDS[CROSS_SHARD_TXNS],
    "ostraka.v1.Staged.members": _COMMANDS[CROSS_SHARD_TXNS],
    "ostraka.v1.Staged.reservations": _COMMANDS[CROSS_SHARD_TXNS],
    "ostraka.v1.Others.Answered.members": _COMMANDS[CROSS_SHARD_TXNS],
    "ostraka.v1.RenewRequest.confirm": Feature(Level.RELEASE_0_4, "confirming the copies of a lease"),
    "ostraka.v1.Position.cluster": Feature(Level.RELEASE_0_4, "a position that names its cluster", writes_only=True),
    "ostraka.v1.TxnRequest.reservation": _COMMANDS[RESERVE],
    "ostraka.v1.TxnsRequest.reserved": _COMMANDS[RESERVE],
    "ostraka.v1.Attempt.reservation": _COMMANDS[RESERVE],
    "ostraka.v1.CompactRequest.all_history": Feature(Level.RELEASE_0_6, "compacting the whole history"),
    "ostraka.v1.GetRequest.unconfirmed": _UNCONFIRMED,
    "ostraka.v1.RangeRequest.unconfirmed": _UNCONFIRMED,
    # No shard executes a request with a permission. `access/editor.py` checks these two.
    "ostraka.v1.Permission.PRODUCE": Feature(Level.RELEASE_0_5, "the permission produce"),
    "ostraka.v1.Permission.BACKUP": Feature(Level.RELEASE_0_5, "the permission backup"),
    "ostraka.v1.Compare.held": _COMMANDS[ACQUIRE],
    "ostraka.v1.Compare.signed_lease": Feature(Level.ETCD, "a comparison of signed lease ids"),
    "ostraka.v1.SortOrder.DESCENDING_TIES_ASCENDING": Feature(Level.ETCD, "a descending order with ascending ties"),
    "ostraka.v1.Compare.unchanged_since": Feature(
        Level.TRANSACTIONS, "a transaction that writes after reading a range", writes_only=True
    ),
}
"""The request fields and enum values that are rejected until a shard reaches their feature level, by protobuf name.

The level of a whole command comes from the command table.
"""

IGNORABLE: Final[Mapping[str, str]] = {
    "ostraka.v1.Call.elsewhere": "An older node waits for its leader instead, which only takes longer.",
    "ostraka.v1.ChangesRequest.write_order": "A cluster with an older node records no order of writes.",
    "ostraka.v1.CompareRangeRequest.by_checksums": "An older node compares the values, which only takes longer.",
    "ostraka.v1.GetsRequest.any_shards": "A cluster with an older node has only one shard.",
    "ostraka.v1.GetsRequest.takes_columns": "An older node returns rows, which the caller must accept as well.",
    "ostraka.v1.GetsRequest.unconfirmed": "An older node confirms the read, which only takes longer.",
    "ostraka.v1.HashRangeRequest.by_checksums": "The response says which kind of hash the node has computed.",
    "ostraka.v1.HashRangeRequest.by_sums": "The response says which kind of hash the node has computed.",
    "ostraka.v1.RangeRequest.position": "The SDK also sends the equivalent revision, or detects that it was ignored.",
    "ostraka.v1.RenewRequest.allows_pending": "An older node waits for all results, which only takes longer.",
    "ostraka.v1.RenewRequest.background": "An older node proposes the renewal immediately, which only costs CPU time.",
    "ostraka.v1.StatusRequest.samples": "An older node returns no samples.",
}
"""Fields that an older node may ignore, each with the reason why that is safe. They never affect replicated state."""


def missing_feature(call: Call, level: int) -> Feature | None:
    """Return a feature that `call` uses and a shard at `level` does not have, or None if there is none."""
    if call.is_cross_shard and level < _CROSS_SHARD.level:
        return _CROSS_SHARD
    for feature in _features_above(call.parsed, level):
        if not (call.is_read and feature.writes_only):
            return feature
    return None


def has_unknown_fields(request: Message) -> bool:
    """Return whether `request` contains a field, at any depth, that this release does not define."""
    known = type(request)()
    known.CopyFrom(request)
    known.DiscardUnknownFields()
    return known.ByteSize() != request.ByteSize()


def _features_above(message: Message, level: int) -> Iterator[Feature]:
    """Yield the features above `level` of the fields and enum values that are set in a message, at any depth."""
    for field, value in message.ListFields():
        if not _may_exceed_level(field, level):
            continue

        values = value if field.is_repeated else (value,)
        names = [field.full_name]
        if field.enum_type is not None:
            names += (name for number, name in _enum_names(field).items() if number in values)
        yield from (GUARDED[name] for name in names if _is_above(name, level))
        if field.message_type is not None:
            for nested in values:
                yield from _features_above(nested, level)


@cache
def _may_exceed_level(field: FieldDescriptor, level: int) -> bool:
    """Return whether a protobuf field, or any field nested in it, requires a feature level above `level`."""
    seen = {field}
    unvisited = [field]
    while unvisited:
        current = unvisited.pop()
        if any(_is_above(name, level) for name in (current.full_name, *_enum_names(current).values())):
            return True
        if current.message_type is not None:
            inner = set(current.message_type.fields) - seen
            seen |= inner
            unvisited += inner
    return False


def _enum_names(field: FieldDescriptor) -> Mapping[int, str]:
    """Return the full name of each value of a field's enum by its number, or nothing for another kind of field."""
    enum = field.enum_type
    return {} if enum is None else {value.number: f"{enum.full_name}.{value.name}" for value in enum.values}


def _is_above(name: str, level: int) -> bool:
    return name in GUARDED and GUARDED[name].level > level
