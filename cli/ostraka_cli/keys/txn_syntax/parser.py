"""Parses the text form of a transaction, which has three sections: compares, `then` and `otherwise` operations.

Rules:
1. An empty line ends a section. Comments do not belong to any section.
2. A heading (`compares:`, `then:` or `otherwise:`) selects the section, regardless of the empty lines around it.
3. If the `then` list is empty or headings are in use, the `otherwise` list needs its own heading. Without this rule,
   one extra empty line or comment would invert the meaning of the transaction.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final

from ostraka.txn import Compare, Operation
from ostraka_cli.keys.txn_syntax.compares import compare, starts_like_compare
from ostraka_cli.keys.txn_syntax.operations import operation
from ostraka_cli.keys.txn_syntax.tokens import BadLine

SECTIONS: Final = ("compares", "operations to run if all compares are true", "operations to run otherwise")
COMPARES, THEN, OTHERWISE, ENDED = range(4)

_NAMES: Final = {"compares": COMPARES, "if": COMPARES, "then": THEN, "otherwise": OTHERWISE, "else": OTHERWISE}
_HEADING: Final = re.compile(rf"({'|'.join(_NAMES)})\s*:?", re.IGNORECASE)
_COMMENTED_HEADING: Final = re.compile(r"#+\s*(then|otherwise|else)\s*(?::.*)?", re.IGNORECASE)
_OTHER_LINE_END: Final = re.compile("[\r\x85\u2028\u2029]")


def split_lines(text: str) -> list[str]:
    """Split a file at LF, or at CR if it has no LF. In any other file, a CR may be part of a quoted value."""
    lines = text.split("\n" if "\n" in text.rstrip() else "\r")
    return lines[:-1] if lines[-1] == "" else lines


@dataclass
class TxnParser:
    """A transaction that is being parsed line by line."""

    compares: list[Compare] = field(default_factory=list)
    then: list[Operation[Any]] = field(default_factory=list)
    otherwise: list[Operation[Any]] = field(default_factory=list)
    lines: dict[Operation[Any], str] = field(default_factory=dict)
    """The source line of each operation."""
    section: int = COMPARES
    """The section being parsed: COMPARES, THEN or OTHERWISE, or ENDED after the last one."""
    _after_heading: bool = False
    """Whether the current section has a heading and no content yet."""
    _headings: set[int] = field(default_factory=set)
    """The sections whose headings have appeared."""
    _commented_section: int | None = None
    """The section named by a preceding comment such as `# then`, if any."""

    def add(self, line: str) -> None:
        """Parse the next line, with or without its newline. After a BadLine error, parsing can continue."""
        line = line.strip()
        if line.startswith("#"):
            self._add_comment(line)
        elif heading := _HEADING.fullmatch(line):
            self._begin(_NAMES[heading[1].lower()], line)
        elif not line:
            if not self._after_heading:
                self.section += 1
        elif self._is_compare(line):
            self.compares.append(compare(line))
            self.section = COMPARES
            self._after_heading = False
        else:
            self._add_operation(line)

    def _is_compare(self, line: str) -> bool:
        if self.section == COMPARES:
            return True

        # Empty lines do not end the compares as long as no operation and no later heading has appeared.
        has_operations = bool(self.lines)
        has_later_heading = THEN in self._headings or OTHERWISE in self._headings
        return starts_like_compare(line) and not has_operations and not has_later_heading

    def _add_comment(self, line: str) -> None:
        if _OTHER_LINE_END.search(line):
            raise BadLine(
                "the comment contains another kind of line end, so it would hide the text after that: save the file "
                "with LF or CRLF line ends"
            )
        if named := _COMMENTED_HEADING.fullmatch(line):
            self._commented_section = _NAMES[named[1].lower()]

    def _begin(self, section: int, heading: str) -> None:
        contents = {COMPARES: self.compares, THEN: self.then, OTHERWISE: self.otherwise}
        begun = self._headings | {other for other, content in contents.items() if content}
        if any(other >= section for other in begun):
            raise BadLine(
                f"{heading!r} is repeated or out of order: a transaction has the headings `compares:`, `then:` "
                "and `otherwise:` in this order, each at most once"
            )
        self._headings.add(section)
        self.section = section
        self._after_heading = True
        self._commented_section = None

    def _add_operation(self, line: str) -> None:
        parsed = operation(line)
        self._check_section()
        branch = self.then if self.section == THEN else self.otherwise
        branch.append(parsed)
        self.lines[parsed] = line
        self._after_heading = False
        self._commented_section = None

    def _check_section(self) -> None:
        """Raise BadLine if it is ambiguous whether the next operation belongs to the `then` or the `otherwise` list."""
        remedy = "write `then:` or `otherwise:` on a line above it"
        if self.section >= ENDED:
            raise BadLine(
                "unexpected operation after the end of the transaction, which has three sections that each "
                f"end with an empty line. Remove the extra empty lines, or {remedy}"
            )

        # Without these checks, one extra empty line would move an operation to the opposite branch.
        starts_otherwise = self.section == OTHERWISE and not self.otherwise
        needs_heading = bool(self._headings) or not self.then
        if starts_otherwise and needs_heading and OTHERWISE not in self._headings:
            raise BadLine(
                f"it is ambiguous whether this operation runs when the compares succeed or when they fail: {remedy}"
            )
        if self._commented_section not in (None, self.section):
            raise BadLine(
                "the comment above names a different branch of the transaction, but this line is among the "
                f"{SECTIONS[self.section]}: {remedy}, without #"
            )
