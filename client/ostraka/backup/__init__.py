"""Creates, reads and restores backups. A backup is a SQLite database; see `DESIGN.md` and `docs/backup-format.md`."""
