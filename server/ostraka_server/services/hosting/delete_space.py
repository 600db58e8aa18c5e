"""Estimates the disk space that the flush of a delete needs before any space is freed."""

from ostraka_server.replica.disk.store import Store
from ostraka_server.rules.machine.mvcc.deleting import DELETE_KEYS_MAX, KEY_UNIT_BYTES

KEY_FACTOR = 1.7
"""The space that a key takes in a table, relative to its size. Pages are only partly filled."""

ENDED_ROW_BYTES = 140
"""The space that a deleted key adds to the history, apart from the key itself."""

INDEX_ROW_BYTES = 60
"""The space that a key takes in the index or as a record, apart from the key itself."""


def delete_bytes(store: Store) -> int:
    """Return the space for the largest delete, or the end of the largest lease, that the store's content allows."""
    keys = min(store.rows, DELETE_KEYS_MAX)
    key_bytes = min(store.key_bytes, DELETE_KEYS_MAX * KEY_UNIT_BYTES)
    history_bytes = keys * ENDED_ROW_BYTES + key_bytes * KEY_FACTOR

    # Each record may stand for a leased key. These keys can be scattered, so each may change a page of two tables.
    row_bytes = INDEX_ROW_BYTES + KEY_FACTOR * store.key_bytes / max(1, store.rows)
    changed_page_bytes = min(store.record_rows, keys) * store.page_bytes
    index_bytes = min(changed_page_bytes, store.rows * row_bytes)
    record_bytes = min(changed_page_bytes, store.record_rows * row_bytes)
    scattered_bytes = index_bytes + record_bytes
    return int(history_bytes + scattered_bytes)
