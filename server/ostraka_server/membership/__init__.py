"""What a node knows about the cluster's nodes and their replicas. Nothing in this package performs I/O."""
