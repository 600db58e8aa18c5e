"""Session commands whose responses are stored, so that a retry returns the same response and has no effect.

They cover every kind of response that a session can store, and the rejection of writes that it has forgotten.
"""

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import (
    CompactRequest,
    Compare,
    DeleteRequest,
    GetRequest,
    Operation,
    PutRequest,
    PutsRequest,
    RangeRequest,
    TxnRequest,
)
from ostraka.v1.session_pb2 import CloseRequest, RegisterRequest
from tests.upgrade.contents import Stage

KEEPS_ALL, ACKNOWLEDGED_ONE, CLOSED = 0xFFFF_FFFF_FFFF_FFF1, 2, 3
"""Client IDs.

The first may retry every write, the second has acknowledged its first response, and the third has closed its session.
"""


def commands(stages: list[Stage]) -> list[Command]:
    """Return the commands to send, in order, to a cluster that was filled with these stages."""
    compacted, last = stages[0].revision, stages[-1].revision
    writes = (
        Command(put=PutRequest(key=b"session/a", value=b"1")),
        Command(put=PutRequest(key=b"session/a", value=b"2", prev_kv=True)),
        Command(puts=PutsRequest(keys=[b"session/b", b"session/c"], values=[b"1", b"1"])),
        Command(delete=DeleteRequest(key=b"row/000", range_end=b"row/010", prev_kv=True)),
        Command(delete=DeleteRequest(key=b"session/absent")),
        Command(txn=_transaction(version=2)),
        Command(txn=_transaction(version=9)),
        Command(compact=CompactRequest(revision=compacted)),  # Rejected: already compacted.
        Command(compact=CompactRequest(revision=1000 * last)),  # Rejected: a future revision.
        Command(compact=CompactRequest(revision=compacted + 2)),
        # Rejected: the response is too large.
        Command(delete=DeleteRequest(key=b"long/", range_end=b"long0", prev_kv=True)),
        # The response is too large to store.
        Command(delete=DeleteRequest(key=b"long/", range_end=b"long/2", prev_kv=True)),
    )
    return [
        *(Command(register=RegisterRequest(client=client)) for client in (KEEPS_ALL, ACKNOWLEDGED_ONE, CLOSED)),
        *(_numbered(write, KEEPS_ALL, sequence) for sequence, write in enumerate(writes, 1)),
        _numbered(_put(b"session/passed"), ACKNOWLEDGED_ONE, 1),
        _numbered(_put(b"session/kept"), ACKNOWLEDGED_ONE, 2, answered_below=2),
        _numbered(_put(b"session/closed"), CLOSED, 1),
        Command(close=CloseRequest(client=CLOSED)),
    ]


def _put(key: bytes) -> Command:
    return Command(put=PutRequest(key=key, value=b"value"))


def _numbered(command: Command, client: int, sequence: int, answered_below: int = 1) -> Command:
    command.client, command.sequence, command.answered_below = client, sequence, answered_below
    return command


def _transaction(version: int) -> TxnRequest:
    """Return a transaction with every kind of operation. If `session/a` has another version, it only reads."""
    key = b"session/a"
    nested = TxnRequest(then=[Operation(put=PutRequest(key=b"session/nested", value=b"1"))])
    return TxnRequest(
        compares=[Compare(key=key, operator=Compare.EQUAL, version=version)],
        then=[
            Operation(get=GetRequest(key=key)),
            Operation(get=GetRequest(key=b"session/absent")),
            Operation(range=RangeRequest(key=b"row/", range_end=b"row0", limit=2)),
            Operation(put=PutRequest(key=key, value=b"3", prev_kv=True)),
            Operation(delete=DeleteRequest(key=b"session/b", prev_kv=True)),
            Operation(txn=nested),
        ],
        otherwise=[Operation(range=RangeRequest(key=b"session/", range_end=b"session0", keys_only=True))],
    )
