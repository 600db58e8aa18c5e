"""The data directory: its identity, its free space, and the `Storage` interface through which a node uses it."""
