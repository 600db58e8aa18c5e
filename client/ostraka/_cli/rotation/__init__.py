"""Saves and uploads scheduled backups, and deletes old ones, for `ostraka backup rotate`."""
