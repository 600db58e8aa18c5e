"""Everything that a node keeps on disk."""
