"""The loop that performs the I/O of all replicas on a node."""
