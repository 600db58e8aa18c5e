"""Decodes an input file as UTF-8, or in the encoding that its first bytes indicate."""

from __future__ import annotations

import codecs
import io
import select
from collections.abc import Callable
from typing import BinaryIO, TextIO

from ostraka.backup.database import ETCD_MAGIC, ETCD_SNAPSHOT
from ostraka.cli.formats.records import BadFile

READ_BYTES = 1 << 16
READ_AHEAD_MAX = 1 << 20  # Limits the leading whitespace that is scanned to detect the format.

_BOMS = {  # The order matters: the UTF-32 byte-order mark starts with the UTF-16 one.
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}

_BINARY_FORMATS = {
    b"\x1f\x8b": "compressed; use: zcat FILE | ostraka load",
    b"\x28\xb5\x2f\xfd": "compressed; use: zstdcat FILE | ostraka load",
    b"\xfd7zXZ": "compressed; use: xzcat FILE | ostraka load",
    b"\x04\x22\x4d\x18": "compressed; use: lz4cat FILE | ostraka load",
    b"BZh": "compressed; use: bzcat FILE | ostraka load",
    b"PK\x03\x04": "a spreadsheet or an archive: export the spreadsheet as CSV in UTF-8, or unpack the archive",
    ETCD_MAGIC: ETCD_SNAPSHOT,
}


class Input:
    """The decoded text of `file`, read incrementally.

    Bytes that are not valid UTF-8 become lone surrogates, so that the error can name the record that contains them.
    """

    def __init__(self, file: BinaryIO) -> None:
        """Wrap a file and detect its text encoding. Raises BadFile if the file is compressed or is an archive."""
        read = _reader(file)

        # The encoding shows in the first 4 bytes, and the format in the first character that is not whitespace.
        head = b""
        while (len(head) < 4 or not head.strip(b" \t\r\n\0")) and len(head) < READ_AHEAD_MAX:
            more = read(READ_BYTES)
            if not more:
                break
            head += more

        for magic, description in _BINARY_FORMATS.items():
            if head.startswith(magic):
                raise BadFile(1, f"the file is {description}")

        bom, encoding = _encoding(head)
        self._bytes = _CountingStream(head, read)
        self._bytes.read(len(bom))  # The mark is skipped, but counts towards `bytes_read`.
        self.text: TextIO = io.TextIOWrapper(
            io.BufferedReader(self._bytes, READ_BYTES),
            encoding,
            "surrogateescape" if encoding == "utf-8" else "surrogatepass",
            newline="",
        )
        self.first = head[len(bom) :].decode(encoding, "replace").strip("\ufeff \t\r\n")[:1]
        """The first character of the file that is not whitespace, from which the format is detected."""

    @property
    def bytes_read(self) -> int:
        return self._bytes.count


def starts_with(file: BinaryIO, magic: bytes) -> tuple[bool, BinaryIO]:
    """Return whether a file or pipe starts with `magic`, and a stream that reads it from the start."""
    read = _reader(file)
    head = b""
    while len(head) < len(magic) and magic.startswith(head):
        more = read(READ_BYTES)
        if not more:
            break
        head += more
    return head.startswith(magic), io.BufferedReader(_CountingStream(head, read))


def _encoding(head: bytes) -> tuple[bytes, str]:
    """Return the byte-order mark and the text encoding of a file that starts with the bytes `head`.

    Without a mark, UTF-16 is recognized by its zero bytes.
    """
    for bom, encoding in _BOMS.items():
        if head.startswith(bom):
            return bom, encoding

    is_zero = [byte == 0 for byte in head[:4]]
    if is_zero == [False, True, False, True]:
        return b"", "utf-16-le"
    if is_zero == [True, False, True, False]:
        return b"", "utf-16-be"
    return b"", "utf-8"


def _reader(file: BinaryIO) -> Callable[[int], bytes]:
    """Return a function that reads the available bytes, and blocks only if there are none.

    It bypasses the file's buffer, because the interpreter cannot exit while a thread is blocked in buffered standard
    input.
    """
    raw = getattr(file, "raw", None)
    if raw is None:
        return file.read1  # type: ignore[attr-defined, no-any-return]

    def read(size: int) -> bytes:
        while (data := raw.read(size)) is None:  # Another program has made the pipe non-blocking.
            select.select([raw], [], [])
        return bytes(data)

    return read


class _CountingStream(io.RawIOBase):
    """A stream that replays the bytes already read from a file, continues with the rest, and counts the bytes."""

    def __init__(self, head: bytes, read: Callable[[int], bytes]) -> None:
        self._head = head
        self._read = read
        self.count = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        if self._head:
            data = self._head[: len(buffer)]
            self._head = self._head[len(buffer) :]
        else:
            data = self._read(len(buffer))

        buffer[: len(data)] = data
        self.count += len(data)
        return len(data)
