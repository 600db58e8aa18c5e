"""Serves the `changes` command, from which watches are built. DESIGN.md explains the design."""
