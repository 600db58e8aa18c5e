"""Commands and entries as a leader would propose them."""

from collections.abc import Iterable
from typing import Any

from ostraka.v1.exchange_pb2 import BatchRequest, Command
from ostraka.v1.kv_pb2 import (
    CompactRequest,
    Compare,
    DeleteRequest,
    GetRequest,
    GetsRequest,
    Operation,
    PutRequest,
    PutsRequest,
    RangeRequest,
    TxnRequest,
)
from ostraka.v1.session_pb2 import CloseRequest, RegisterRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.table import request_in
from ostraka_server.rules.commands.validation import Limits
from ostraka_server.wire.entry_pb2 import Entry


def put(key: bytes, value: bytes = b"", *, prev_kv: bool = False) -> Command:
    return Command(put=PutRequest(key=key, value=value, prev_kv=prev_kv))


def puts(*rows: tuple[bytes, bytes]) -> Command:
    return Command(puts=PutsRequest(keys=[key for key, _ in rows], values=[value for _, value in rows]))


def gets(*keys: bytes) -> Command:
    return Command(gets=GetsRequest(keys=keys))


def delete(key: bytes, range_end: bytes = b"", *, prev_kv: bool = False) -> Command:
    return Command(delete=DeleteRequest(key=key, range_end=range_end, prev_kv=prev_kv))


def compact(revision: int) -> Command:
    return Command(compact=CompactRequest(revision=revision))


def get(key: bytes) -> Command:
    return Command(get=GetRequest(key=key))


def scan(key: bytes, range_end: bytes = b"") -> Command:
    return Command(range=RangeRequest(key=key, range_end=range_end))


def txn(*compares: Compare, then: Iterable[Command] = (), otherwise: Iterable[Command] = ()) -> Command:
    return Command(txn=TxnRequest(compares=compares, then=map(operation, then), otherwise=map(operation, otherwise)))


def operation(command: Command) -> Operation:
    """Return the same request as an operation of a transaction."""
    kind = command.WhichOneof("request")
    if kind not in Operation.DESCRIPTOR.fields_by_name:
        return Operation()
    return Operation(**{kind: getattr(command, kind)})


def batch(*commands: Command) -> Command:
    return Command(batch=BatchRequest(commands=commands))


def entry(*commands: Command | bytes, wall_ms: int = 0, group_ms: int = 0, level: int = HIGHEST) -> bytes:
    """Return the payload of a decided entry. Commands given as bytes are included unchanged, even if malformed."""
    return Entry(
        format=level,
        proposer=7,
        wall_ms=wall_ms,
        group_ms=group_ms,
        commands=[command if isinstance(command, bytes) else command.SerializeToString() for command in commands],
    ).SerializeToString()


def requested(command: Command) -> Any:
    """Return the request of a command, or None if it has none."""
    kind = command.WhichOneof("request")
    return None if kind is None else getattr(command, kind)


def register(client: int, shard: int = 0) -> Command:
    return Command(register=RegisterRequest(client=client, shard=shard))


def close(client: int) -> Command:
    return Command(close=CloseRequest(client=client))


def numbered(command: Command, client: int, sequence: int, answered_below: int = 0) -> Command:
    """Return a copy of the command with a session and a sequence number, so that it can be retried safely."""
    copy = Command(client=client, sequence=sequence, answered_below=answered_below)
    copy.MergeFrom(command)
    return copy


def validate(command: Command, limits: Limits) -> Rejected | None:
    """Check a command as the gateway does."""
    spec, request = request_in(command)
    return spec.validate(request, limits)
