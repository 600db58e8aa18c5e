"""Creates, reads and restores backups in SQLite files. See `DESIGN.md` and `docs/reference/backup-format.md`."""
