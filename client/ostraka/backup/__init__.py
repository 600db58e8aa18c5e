"""Creates, reads and restores backups, which are SQLite files. See `DESIGN.md` and `docs/reference/backup-format.md`."""
