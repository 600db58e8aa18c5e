"""Removes the keys, leases, locks, users and roles that a test has left in a cluster."""

from __future__ import annotations

from ostraka.errors import TooLarge
from ostraka.sync import Client
from ostraka.v1.access_pb2 import ACCESS_OFF, PolicyChange

PAGE_KEYS = 5000


def reset_access(client: Client) -> None:
    """Turn access control off, and remove all users and roles."""
    policy = client.access.policy()
    if policy.mode != ACCESS_OFF or policy.users or policy.roles:
        users = (PolicyChange(remove_user=user.name) for user in policy.users)
        roles = (PolicyChange(remove_role=role.name) for role in policy.roles)
        client.access.change(PolicyChange(set_mode=ACCESS_OFF), *users, *roles)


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
        client.delete(keys[0], end=keys[-1] + b"\0")
    except TooLarge:
        _delete(client, keys[: len(keys) // 2])
        _delete(client, keys[len(keys) // 2 :])
