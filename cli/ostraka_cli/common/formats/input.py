"""Reads an input file or a pipe incrementally, and looks ahead in it to detect its format."""

import io
import os
import select
import stat
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import BinaryIO, TextIO

from ostraka._util.parsing.decoding import NotText, decoded_pieces
from ostraka_cli.common.formats.records import BadFile

READ_BYTES = 1 << 16
READ_AHEAD_MAX = 1 << 20  # Limits the leading whitespace that is scanned to detect the format.

_BLANK = "\ufeff \t\r\n"  # Each of several concatenated files can have a byte-order mark.


class Input:
    """The text of `file`, read incrementally. The constructor and the reads of `text` can raise BadFile."""

    def __init__(self, file: BinaryIO) -> None:
        self.bytes_read = 0
        pieces = _text_of(self._counted(_chunks(file)))

        head = ""
        for piece in pieces:
            head += piece
            if piece.strip(_BLANK) or len(head) >= READ_AHEAD_MAX:
                break
        self.first = head.lstrip(_BLANK)[:1]
        """The first character of the file that is not whitespace, from which the format is detected."""

        # The standard library splits lines only in a text stream, which it builds only on bytes.
        as_utf8 = _stream(piece.encode() for piece in chain([head], pieces))
        self.text: TextIO = io.TextIOWrapper(as_utf8, "utf-8", newline="")

    def _counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self.bytes_read += len(chunk)
            yield chunk


def peek(file: BinaryIO, size: int) -> tuple[bytes, BinaryIO]:
    """Return the start of a file or pipe, with at least `size` bytes if it has them, and a stream of all its bytes."""
    chunks = _chunks(file)
    head = b""
    for chunk in chunks:
        head += chunk
        if len(head) >= size:
            break
    return head, _stream(chain([head], chunks))


def regular_offset(file: BinaryIO) -> int | None:
    """Return the offset of a regular file, from which it can be read again, or None for any other input."""
    try:
        descriptor = file.fileno()
    except OSError:  # The stream has no file descriptor.
        return None
    return os.lseek(descriptor, 0, os.SEEK_CUR) if stat.S_ISREG(os.fstat(descriptor).st_mode) else None


def _text_of(chunks: Iterable[bytes]) -> Iterator[str]:
    try:
        yield from decoded_pieces(chunks)
    except NotText as error:
        raise BadFile(
            error.line,
            f"the byte 0x{error.byte:02x} is not text in UTF-8, or in UTF-16 with a byte-order mark: convert the file "
            "to UTF-8, or in a spreadsheet, save as CSV UTF-8",
        ) from None


def _chunks(file: BinaryIO) -> Iterator[bytes]:
    """Yield the bytes of a file as they become available.

    This bypasses the file's buffer, because the interpreter cannot exit while a thread is blocked in buffered standard
    input.
    """
    raw = getattr(file, "raw", None)
    read = file.read1 if raw is None else raw.read  # type: ignore[attr-defined]
    while (chunk := read(READ_BYTES)) != b"":
        if chunk is None:  # Another program has made the pipe non-blocking.
            select.select([file], [], [])
        else:
            yield chunk


def _stream(chunks: Iterable[bytes]) -> BinaryIO:
    return io.BufferedReader(_ChunkStream(chunks), READ_BYTES)


class _ChunkStream(io.RawIOBase):
    """A stream whose contents come from an iterable."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        if not self._unread:
            self._unread = memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._unread))
        buffer[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size
