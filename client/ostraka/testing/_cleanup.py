"""Removes the keys, leases, locks, quotas, users and roles that a test has left in a cluster."""

from collections import defaultdict
from itertools import groupby

from ostraka._blocking.client import Client
from ostraka._protocol.key_ranges import next_key
from ostraka.testing._baseline import Baseline
from ostraka.v1.access_pb2 import ACCESS_OFF, PolicyChange
from ostraka.v1.lease_pb2 import LeaseInfo

PAGE_KEYS = 5000
PROBE = b"\0ostraka-testing"
"""The suffix of the keys that `check_writable` puts and deletes."""


def reset_access(client: Client) -> None:
    """Turn access control off, and remove all users and roles."""
    policy = client.access.policy()
    if policy.mode != ACCESS_OFF or policy.users or policy.roles:
        users = (PolicyChange(remove_user=user.name) for user in policy.users)
        roles = (PolicyChange(remove_role=role.name) for role in policy.roles)
        client.access.change(PolicyChange(set_mode=ACCESS_OFF), *users, *roles)


def reset_quotas(client: Client, baseline: Baseline) -> list[bytes]:
    """Give the cluster exactly the quotas of the baseline. Return the prefixes that no longer have any."""
    current = {quota.prefix: quota.limit_bytes for quota in client.quotas()}
    for prefix in current.keys() - baseline.quotas.keys():
        client.remove_quota(prefix)
    for prefix, limit in baseline.quotas.items() - current.items():
        client.set_quota(prefix, limit)
    return [prefix for prefix in current if not prefix.startswith(tuple(baseline.quotas))]


def check_writable(client: Client, prefixes: list[bytes]) -> None:
    """Raise QuotaExceeded if a shard still enforces the removed quota of one of these prefixes."""
    for prefix in prefixes:
        starts = [shard.start for shard in client.shards().shards if shard.start.startswith(prefix)]
        for start in {prefix, *starts}:
            client.put(start + PROBE, "probe")
            client.delete(start + PROBE)


def lost_locks(client: Client, baseline: Baseline) -> set[bytes]:
    """Return the names of the baseline's locks that nobody holds any more."""
    names = {name for name in baseline.leases if isinstance(name, bytes)}
    if not names:
        return set()
    return names - {info.lock for info in client.leases()}


def remove_some(client: Client, baseline: Baseline) -> bool:
    """Delete a page of keys, or revoke the leases if no key is left. Return False if there was nothing to remove.

    Keys go first, because deleting a key also ends the lease of its TTL. A held lock is a lease, so revoking the leases
    frees the locks. A waiter then gets the lock with a new lease, which the next call revokes. What is in the
    baseline stays, except for keys with a TTL.
    """
    if _delete_keys(client, baseline):
        return True
    return _revoke_leases(client, baseline)


def _delete_keys(client: Client, baseline: Baseline) -> bool:
    """Delete a page of the keys that are not in the baseline. Return whether there were any."""
    kept = set(baseline.keys)
    if baseline.leases:
        for info in client.leases():
            if _is_kept(info, baseline):
                kept.update(info.keys)

    # Each run of keys between two kept ones is deleted as one range.
    keys = [row.key for row in client.range(prefix=b"", limit=len(kept) + PAGE_KEYS, keys_only=True)]
    runs = [list(run) for is_kept, run in groupby(keys, kept.__contains__) if not is_kept]
    for run in runs:
        end = next_key(run[-1]) if len(run) > 1 else None
        client.delete(run[0], end=end, atomic=False)
    return bool(runs)


def _revoke_leases(client: Client, baseline: Baseline) -> bool:
    """Revoke the leases that are not in the baseline. Return whether there were any."""
    leases = [info for info in client.leases() if not _is_kept(info, baseline)]
    for info in leases:
        client.lease(id=info.lease).revoke()
    return bool(leases)


def restore(client: Client, baseline: Baseline) -> None:
    """Write the keys of the baseline that are missing or changed. A key with a TTL gets its full TTL."""
    by_ttl = defaultdict[float | None, dict[bytes, bytes]](dict)
    rows = client.get_many(list(baseline.keys))
    for (key, stored), row in zip(baseline.keys.items(), rows, strict=True):
        if stored is not None and (row is None or row.value != stored.value):
            by_ttl[stored.ttl][key] = stored.value

    for ttl, items in by_ttl.items():
        client.put_many(items, ttl=ttl)


def _is_kept(lease: LeaseInfo, baseline: Baseline) -> bool:
    """Return whether a lease is in the baseline, which has the name of a lock and the id of any other lease."""
    return (lease.lock or lease.lease) in baseline.leases
