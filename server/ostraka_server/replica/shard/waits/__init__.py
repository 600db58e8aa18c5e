"""Requests that wait for cross-shard transactions or locks, and the clock that expires leases."""
