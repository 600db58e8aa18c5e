"""Keeps directories of backups, for `ostraka backup rotate` and `ostraka backup update --directory`."""
