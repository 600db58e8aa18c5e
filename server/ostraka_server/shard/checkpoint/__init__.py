"""Writes applied state to the store, and discards old versions."""
