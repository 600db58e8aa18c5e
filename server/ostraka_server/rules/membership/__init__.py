"""The node directory, and a node's view of the other nodes and their replicas. Nothing in this package performs I/O."""
