"""A trace that the parser cannot read fails the check, instead of hiding system calls from it."""

import re

import pytest

from tests.e2e.checkers.strace import parse


def _hex(text: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in text.encode())


SEGMENT = _hex("/d/log/1.segment")
SOCKET = "TCP:[127.0.0.1:5->127.0.0.1:7]"


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("strace: Process 7 attached", "line 1 is not strace's"),
        (f"7 1.0 fdatasync(3<{SEGMENT}>)", "line 1 has no result"),
        (f'7 1.0 write(9<{SOCKET}>, "{_hex("abc")}"..., 900) = 900', "cut a buffer"),
    ],
)
def test_an_unknown_line_is_an_error(line: str, problem: str) -> None:
    with pytest.raises(ValueError, match=re.escape(problem)):
        parse([line])
