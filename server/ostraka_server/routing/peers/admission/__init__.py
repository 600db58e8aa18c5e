"""Decides which nodes are members of the cluster, and which may connect or join."""
