"""Splits the lines of a transaction into tokens."""

import re
from typing import Final, NamedTuple

from ostraka._util.parsing.text import TYPOGRAPHIC_DASHES, TYPOGRAPHIC_QUOTES, invisible

_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"t": b"\t", b"r": b"\r", b"0": b"\0", b'"': b'"', b"'": b"'", b"\\": b"\\"}

_QUOTED: Final = r'"(?P<quoted>(?:[^"\\]|\\.)*)"' + r"|'(?P<raw>[^']*)'"
_WORD: Final = re.compile(rf"(?:{_QUOTED}|(?P<bare>[^\s\"'][^\s]*))(?=\s|$)\s*")
_WORD_OR_SIGN: Final = re.compile(rf"(?:{_QUOTED}|(?P<sign>==|!=|[=<>(),])|(?P<bare>[^\s\"'=<>(),!]+))\s*")


class BadLine(ValueError):
    """A line of a transaction is invalid. The message gives the reason and the expected syntax."""


class Token(NamedTuple):
    """A token: a word with its quotes and escapes removed, or an operator or punctuation mark."""

    text: bytes
    kind: str
    """The token's form: "bare", "quoted" (double quotes), "raw" (single quotes) or "sign" (operator, punctuation)."""

    def __str__(self) -> str:
        return as_text(self.text)

    @property
    def number(self) -> int | None:
        """The token as an integer below 2**64, such as 1000 or 1_000, or None if it is not one."""
        if not re.fullmatch(rb"\d+(_\d+)*", self.text):
            return None
        try:
            number = int(self.text)
        except ValueError:  # Python converts at most 4,300 digits.
            return None
        return number if number < 1 << 64 else None

    @property
    def is_option(self) -> bool:
        """Whether the token is unquoted and starts with a dash."""
        return self.kind == "bare" and self.text.startswith(b"-") and len(self.text) > 1


def as_text(data: bytes) -> str:
    """Decode a line or word, preserving bytes that are not valid UTF-8 as surrogates."""
    return data.decode(errors="surrogateescape")


def as_bytes(text: str) -> bytes:
    """Encode text as UTF-8, restoring the invalid bytes that `as_text` preserved as surrogates."""
    return text.encode(errors="surrogateescape")


def tokenize(line: str) -> list[Token]:
    """Split a line at whitespace outside quotes. Raises BadLine if the line is malformed."""
    return _split(line, _WORD)


def tokenize_compare(line: str) -> list[Token]:
    """Split a line like `tokenize`, but also return =, !=, <, >, parentheses and commas as separate tokens."""
    return _split(line, _WORD_OR_SIGN)


def _split(line: str, pattern: re.Pattern[str]) -> list[Token]:
    found = []
    offset = 0
    line = line.strip()
    if character := invisible(line):
        raise BadLine(
            f"the line contains the invisible character {character}: retype the line, or use \\xNN escapes in "
            "double quotes"
        )

    while offset < len(line):
        match = pattern.match(line, offset)
        if match is None or match.lastgroup is None:
            raise BadLine(f"syntax error at {line[offset:]!r}: check for a missing quote")

        kind = match.lastgroup
        if kind == "bare":
            _check_bare(match[kind])
        text = as_bytes(match[kind])
        if kind == "quoted":
            text = _ESCAPE.sub(_unescaped, text)
        found.append(Token(text, kind))
        offset = match.end()
    return found


def _check_bare(token: str) -> None:
    """Raise BadLine if a text editor, wiki or chat program has substituted typographic quotes or dashes."""
    if token[0] in TYPOGRAPHIC_QUOTES + "`":
        raise BadLine(f"{token} has typographic quotes, which would become part of the text: use \" or '")
    if token[0] in TYPOGRAPHIC_DASHES and token[1:2].isalpha():
        raise BadLine(
            f"{token} starts with a typographic dash: write --{token[1:]}, or quote it if it is a key or value"
        )


def _unescaped(match: re.Match[bytes]) -> bytes:
    hex_digits, character = match.groups()
    if hex_digits is not None:
        return bytes.fromhex(hex_digits.decode())
    if character not in _ESCAPED:
        raise BadLine(f'unknown escape \\{as_text(character)}: use \\n \\t \\r \\0 \\" \\\\ or \\x00 to \\xff')
    return _ESCAPED[character]
