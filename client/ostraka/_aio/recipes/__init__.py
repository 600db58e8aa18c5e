"""Coordination recipes, built on transactions, leases and watches. DESIGN.md describes how they work."""
