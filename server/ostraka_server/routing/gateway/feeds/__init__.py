"""Shares one stream of changes per shard among the watches of a node. DESIGN.md explains the design."""
