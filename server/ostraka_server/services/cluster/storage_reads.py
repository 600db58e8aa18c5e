"""The steps of the RPC `ReadReplicaStorage`, with which a backup reads a large shard in storage order.

A node keeps no state between two steps. Each step adds to the response, and advances its request for the `rest`.
An ID can name any row that the store still has, including a compacted one that awaits the sweep.
"""

from collections.abc import Callable, Mapping
from typing import Final

from ostraka.v1.backup_pb2 import ReadReplicaStorageResponse
from ostraka_server.base.values import divide
from ostraka_server.replica.disk.store import Store
from ostraka_server.rules.commands.result_codec import fill_rows
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.mvcc.walk import WINDOW_BYTES_MAX

STEPS_MAX: Final = 16
"""The number of steps after which a response is complete."""

RESPONSE_BYTES_MAX: Final = 512 << 10
"""The size after which a response is complete."""

LOCATED_KEYS: Final = 4096
"""The number of keys that one step locates in the index."""

READ_ROWS: Final = 512
"""The number of rows that one step reads by their IDs."""


def _locate(store: Store, machine: Machine, response: ReadReplicaStorageResponse) -> bool:
    """Add the IDs of the rows in the next window of the key index."""
    remaining = response.rest.keys
    bounds = remaining.start, remaining.end or None
    edge = store.window(*bounds, LOCATED_KEYS, WINDOW_BYTES_MAX, values=False).edge
    window, rest = divide(bounds, edge, descending=False)

    ids, size = store.locate(*window, response.rest.revision)
    response.ids.extend(ids)
    response.size_bytes += size
    if rest is not None:
        remaining.start, _ = rest
    return rest is not None


def _read_values(store: Store, machine: Machine, response: ReadReplicaStorageResponse) -> bool:
    """Add the rows with the next requested IDs."""
    ids = response.rest.rows.ids
    step = ids[:READ_ROWS]
    rows, unread = store.read_located(step)

    fill_rows(response.kvs, machine.with_leases(rows))
    del ids[: len(step) - len(unread)]
    return bool(ids)


def _read_history(store: Store, machine: Machine, response: ReadReplicaStorageResponse) -> bool:
    """Add the next rows that were current at the requested revision, and have since been replaced or deleted."""
    history = response.rest.history
    rows, cursor = store.replaced_since(response.rest.revision, (history.run, history.key, history.end_revision))

    fill_rows(response.kvs, rows)
    if cursor is not None:
        history.run, history.key, history.end_revision = cursor
    return cursor is not None


STEPS: Final[Mapping[str | None, Callable[[Store, Machine, ReadReplicaStorageResponse], bool]]] = {
    "keys": _locate,
    "rows": _read_values,
    "history": _read_history,
}
"""The step for each `source` of a request. It returns whether more remains, and raises StoreError."""
