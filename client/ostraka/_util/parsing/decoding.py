"""Turns the bytes of a file that a user has saved into text. Every reader of such a file uses this module."""

from collections.abc import Iterable, Iterator

import webencodings


class NotText(ValueError):
    """A file is neither UTF-8 nor UTF-16 with a byte-order mark. The message quotes nothing, as it may be secret."""

    def __init__(self, line: int, byte: int) -> None:
        super().__init__(
            f"line {line} is not text in UTF-8, or in UTF-16 with a byte-order mark: save the file as UTF-8, or unpack "
            "it if it is compressed"
        )
        self.line = line
        self.byte = byte
        """The first byte that is invalid."""


def decoded(data: bytes) -> str:
    """Return the text of a file, without its byte-order mark. Raises NotText."""
    return "".join(decoded_pieces([data]))


def decoded_pieces(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield the text of a file that arrives in chunks, without its byte-order mark. Raises NotText.

    A NUL character counts as invalid, because binary files and UTF-16 without a mark can otherwise pass as UTF-8.
    """
    line = 1
    byte = 0
    try:
        pieces, _ = webencodings.iter_decode(chunks, webencodings.UTF8, errors="strict")
        for piece in pieces:
            before_nul, nul, _ = piece.partition("\0")
            line += before_nul.count("\n")
            if nul:
                break
            yield piece
        else:
            return
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(error.encoding).count("\n")
        byte = error.object[error.start]
    raise NotText(line, byte)  # The decoder's error contains the data, so it must not become the context of this one.
