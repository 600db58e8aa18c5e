"""Replicates, stores and serves the shards of this node."""
