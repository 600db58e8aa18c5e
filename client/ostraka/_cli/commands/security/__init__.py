"""The commands for access control and certificates."""
