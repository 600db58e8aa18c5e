"""Notices that another program has overwritten a segment in place, for example with an older copy of it."""

from contextlib import suppress

from ostraka_server.replica.disk.log.errors import LogRefused
from ostraka_server.replica.disk.log.files import File
from ostraka_server.replica.disk.log.format import (
    IDENTITY_BYTES,
    MANIFEST_SPACE,
    MARKS_AT,
    SECTOR,
    Manifest,
    Unreadable,
    unpack_identity,
    unpack_manifest,
)


class Witness:
    """Remembers the beginning of a recent batch of one segment, because the bytes of a written batch never change.

    The marks alone would not do: the log's next write renews one, whatever has happened to the earlier batches.
    """

    def __init__(self) -> None:
        self._at = 0
        self._bytes = b""

    def is_intact(self, file: File) -> bool:
        """Return whether the segment has its header, and the batch that was its last one at the previous call.

        The log may append meanwhile, but its recovery must have ended. Raises OSError.
        """
        try:
            unpack_identity(file.read(0, IDENTITY_BYTES))
        except Unreadable, LogRefused:
            return False
        if file.read(self._at, len(self._bytes)) != self._bytes:
            return False

        # A batch is written before its mark.
        last = max(_readable_marks(file), key=lambda mark: mark.sequence, default=None)
        if last is not None:
            self._at = last.start
            self._bytes = file.read(last.start, min(SECTOR, last.end - last.start))
        return True


def _readable_marks(file: File) -> list[Manifest]:
    marks = []
    for at in MARKS_AT:
        with suppress(Unreadable):  # The log may be writing it.
            marks.append(unpack_manifest(file.read(at, MANIFEST_SPACE), 0))
    return marks
