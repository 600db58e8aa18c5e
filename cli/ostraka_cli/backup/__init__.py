"""The commands that create, rotate, inspect and restore backups."""
