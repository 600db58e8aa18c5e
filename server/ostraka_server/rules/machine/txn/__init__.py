"""Executes transactions, and participates in two-phase commit."""
