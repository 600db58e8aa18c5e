"""Compares the rows of replicas, and repairs a replica that has diverged. See DESIGN.md."""
