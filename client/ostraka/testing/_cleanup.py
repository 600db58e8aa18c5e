"""Removes the keys, leases and locks that a test has left in a cluster."""

from __future__ import annotations

from ostraka.errors import TooLarge
from ostraka.sync import Client

PAGE_KEYS = 5000


def remove_some(client: Client) -> bool:
    """Delete a page of keys, or revoke all leases if no key is left. Return False if there was nothing to remove.

    Keys go first, because deleting a key also ends the lease of its TTL. A held lock is a lease, so revoking the leases
    frees the locks. A waiter then gets the lock with a new lease, which the next call revokes.
    """
    if keys := [row.key for row in client.range(prefix=b"", limit=PAGE_KEYS, keys_only=True)]:
        _delete(client, keys)
        return True
    leases = client.leases()
    for each in leases:
        client.lease(id=each.lease).revoke()
    return bool(leases)


def _delete(client: Client, keys: list[bytes]) -> None:
    """Delete consecutive keys, in several requests if they are too large for one."""
    if len(keys) == 1:
        client.delete(keys[0])
        return
    try:
        client.delete(keys[0], keys[-1] + b"\0")
    except TooLarge:
        _delete(client, keys[: len(keys) // 2])
        _delete(client, keys[len(keys) // 2 :])
