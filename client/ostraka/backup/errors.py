"""The errors of reading and writing a backup file."""

__all__ = ["BackupBusy", "BackupChanged", "BackupDamaged", "BackupFileError", "NewerFormat", "NoSuchCut", "NotABackup"]


class BackupFileError(OSError):
    """A backup file cannot be read or written. The message names the file, the problem and the remedy."""


class NotABackup(BackupFileError):
    """The file is not a backup, or it is the temporary file of a backup that was never completed."""


class NewerFormat(BackupFileError):
    """The backup has a format that only a later release can read."""


class BackupDamaged(BackupFileError):
    """The backup was truncated or changed after it was written."""

    @classmethod
    def because(cls, name: str, problem: str) -> BackupDamaged:
        """Return the error for a `problem` in the file `name`."""
        return cls(f"{name} is damaged: {problem}; use another copy of the backup, or create a new one")


class BackupBusy(BackupFileError):
    """Another program has locked the file. Nothing was changed, and the operation can be repeated."""


class BackupChanged(BackupFileError):
    """Another process extended or replaced the file while a cut was being prepared. The cut was not written."""


class NoSuchCut(BackupFileError):
    """The backup has no cut with the requested number, or none that is as old as the requested time."""
