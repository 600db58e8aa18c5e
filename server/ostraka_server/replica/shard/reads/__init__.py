"""Serves reads from a replica."""
