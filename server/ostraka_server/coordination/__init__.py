"""Executes requests that span shards."""
