"""Executes requests that span shards, by scatter/gather or by two-phase commit."""
