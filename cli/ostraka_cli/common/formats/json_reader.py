"""Reads JSON values one at a time from a text that may be larger than memory.

Each value is decoded by the standard library as soon as it has been read completely. The ijson package is not used
because it does not report line numbers and does not limit the length of a string.
"""

import json
import re
from collections.abc import Callable, Iterator
from itertools import islice

from ostraka_cli.common.formats.records import BadFile

VALUE_CHARACTERS_MAX = 50 * 1024 * 1024
"""The maximum length of one value. A message to a node is limited to 8 MiB, and JSON may use six characters per byte.
"""

VALUE_TOKENS_MAX = 1000
"""The maximum number of strings, commas and opening brackets in one value, each of which can become an object."""

# The bounds on the size of one read.
READ_CHARACTERS = 1 << 16
READ_CHARACTERS_MAX = 1 << 23

TOKEN_CHARACTERS = 12  # Longer than any token, except a string, that a read can cut in two.

_TRAILING_COMMA = "invalid JSON: trailing comma before '{}': remove the comma"

_DECODER = json.JSONDecoder()
BOM = "\ufeff"  # A byte-order mark, which can appear between concatenated files.
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[,\[{]')
_WHITESPACE = re.compile(f"[ \t\r\n{BOM}]*")


class JsonReader:
    """A cursor over the JSON text that successive calls of `read` return."""

    def __init__(self, read: Callable[[int], str]) -> None:
        self._read = read
        self._text = ""
        self._cursor = 0
        self._ended = False
        self.line = 1
        """The line number of the cursor."""

    def peek(self) -> str:
        """Skip whitespace and return the next character without consuming it, or "" at the end of the input."""
        character = self._text[self._cursor : self._cursor + 1]
        if character > " " and character != BOM:  # There is usually no whitespace, so this avoids the pattern.
            return character
        while True:
            whitespace = _WHITESPACE.match(self._text, self._cursor)
            assert whitespace is not None
            self._advance_to(whitespace.end())
            if self._cursor < len(self._text):
                return self._text[self._cursor]

            has_more = self._read_more()
            if not has_more:
                return ""

    def starts_with(self, pattern: re.Pattern[str], length: int) -> bool:
        """Return whether the upcoming text matches `pattern`, looking ahead at least `length` characters."""
        while len(self._text) - self._cursor < length:
            has_more = self._read_more()
            if not has_more:
                break
        return pattern.match(self._text, self._cursor) is not None

    def value(self) -> object:
        """Read and return the next complete value. Raises BadFile if it is malformed."""
        self.peek()
        while True:
            in_string = False
            try:
                value, end = _DECODER.raw_decode(self._text, self._cursor)
                # A number may continue in text that has not been read yet.
                if end < len(self._text) or isinstance(value, dict | list | str) or self._ended:
                    self._advance_to(end)
                    return value
            except json.JSONDecodeError as error:
                # An error inside a string or near the end may only mean that the rest has not been read yet.
                in_string = error.msg.startswith("Unterminated")
                is_near_end = error.pos > len(self._text) - TOKEN_CHARACTERS
                if self._ended or not (in_string or is_near_end):
                    raise self._syntax_error(error) from None
            except RecursionError:
                raise BadFile(
                    self.line,
                    "the JSON is nested too deeply to be read: each record must be a flat "
                    "object with a key and a value",
                ) from None

            self._check_tokens()

            # This is outside the `except` block, where the error's reference to the text would force a copy of it.
            # A string cannot end before its closing quote, so decoding it earlier would be wasted.
            self._read_more(wanted='"' if in_string else "")

    def elements(self) -> Iterator[int]:
        """Iterate over an array, yielding the line number of each element. The caller must consume the element."""
        self._expect("[")
        if self.peek() == "]":
            self._expect("]")
            return
        while True:
            if self.peek() == "]":
                raise BadFile(self.line, _TRAILING_COMMA.format("]"))
            yield self.line
            if self._expect(",]") == "]":
                return

    def members(self) -> Iterator[str]:
        """Iterate over an object, yielding each field name. The caller must consume the field's value."""
        self._expect("{")
        if self.peek() == "}":
            self._expect("}")
            return
        while True:
            name = self.value()
            if not isinstance(name, str):
                raise BadFile(self.line, f"invalid JSON: expected a field name in quotes, not {name!r}")
            self._expect(":")
            yield name
            if self._expect(",}") == "}":
                return

    def _check_tokens(self) -> None:
        """Raise BadFile if the incomplete value at the cursor is too complex for a record, before it fills memory."""
        if next(islice(_TOKEN.finditer(self._text, self._cursor), VALUE_TOKENS_MAX, None), None):
            raise BadFile(
                self.line,
                "the JSON value has too many parts for a record, which is a flat object with a key and a value: if "
                "it contains the records, extract them, for example with `jq .NAME`",
            )

    def _expect(self, characters: str) -> str:
        """Consume and return the next character. Raises BadFile unless it is one of `characters`."""
        found = self.peek()
        if not found or found not in characters:
            seen = repr(found) if found else "the end of the file"
            raise BadFile(self.line, f"invalid JSON: expected {' or '.join(map(repr, characters))} before {seen}")
        self._advance_to(self._cursor + 1)
        return found

    def _advance_to(self, at: int) -> None:
        self.line += self._text.count("\n", self._cursor, at)
        self._cursor = at

    def _read_more(self, wanted: str = "") -> bool:
        """Read more text, continuing until `wanted` appears. Return False if the input has ended.

        Each read roughly doubles the buffer, so that a long value needs only a few decoding attempts.
        """
        text = self._text[self._cursor :] if self._cursor else self._text
        self._text = ""  # With `text` as the only reference, the string can grow in place.
        self._cursor = 0
        while not self._ended:
            if len(text) > VALUE_CHARACTERS_MAX:
                raise BadFile(
                    self.line,
                    f"the record is longer than {VALUE_CHARACTERS_MAX >> 20} MiB, which exceeds the maximum size; "
                    "split the value across several keys",
                )
            more = self._read(min(max(READ_CHARACTERS, len(text)), READ_CHARACTERS_MAX))
            text += more
            self._ended = not more
            if wanted in more:
                break
        self._text = text
        return not self._ended

    def _syntax_error(self, error: json.JSONDecodeError) -> BadFile:
        """Convert a JSON decoding error into a BadFile error with a line number.

        For a missing delimiter, the line is that of the text before the place where the delimiter belongs.
        """
        before = self._text[: error.pos].rstrip()
        at = len(before) if "delimiter" in error.msg else error.pos
        line = self.line + self._text.count("\n", self._cursor, at)
        column = at - self._text.rfind("\n", 0, at)
        after = self._text[error.pos :].strip()
        if not after or error.msg.startswith("Unterminated"):
            return BadFile(
                line, f"invalid JSON: {error.msg} (column {column}); the file ends in the middle of a record"
            )
        if before.endswith(",") and after[0] in "]}":
            return BadFile(line, _TRAILING_COMMA.format(after[0]))
        return BadFile(line, f"invalid JSON: {error.msg} (column {column}), at {after[:20]!r}")
