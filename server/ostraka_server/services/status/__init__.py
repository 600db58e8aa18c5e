"""Collects a node's status, load and readiness for operators and clients."""
