"""Writes a shard's applied state to its SQLite store in the background, and discards old row versions."""
