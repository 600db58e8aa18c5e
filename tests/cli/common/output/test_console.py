"""Output is safe to display, is never truncated in a pipe, and fits a terminal."""

import json
from contextlib import redirect_stdout

import pytest

from ostraka_cli.common.output.console import printable, write_json, write_table
from tests.cli.common.output.screens import Screen
from tests.cli.fakes import Runner

CONTROL_CHARACTERS = "\x1b[2J\x07\x7f\x9b\u202e\u2028\ufeff\U000e0041"


@pytest.fixture
def screen(monkeypatch: pytest.MonkeyPatch) -> Screen:
    """A terminal with 80 columns and no bold text, for `redirect_stdout`."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")
    return Screen()


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"plain", "plain"),
        ("größe".encode(), "größe"),
        (b"\xff\xfe", "\\xff\\xfe"),
        (b"\x1b[2Jgone", "\\x1b[2Jgone"),
        (b"a\nb\x7f", "a\\x0ab\\x7f"),
        ("\x9b".encode(), "\\x9b"),
        ("a\u202egpj.exe\u2066".encode(), "a\\u202egpj.exe\\u2066"),
        ("a\u2028b\ufeff\U000e0041".encode(), "a\\u2028b\\ufeff\\U000e0041"),
        ("\N{WOMAN}\u200d\N{GIRL}".encode(), "\N{WOMAN}\u200d\N{GIRL}"),
    ],
)
def test_control_characters_are_escaped(data: bytes, shown: str) -> None:
    assert printable(data) == shown


def test_cells_are_aligned_and_never_truncated_or_parsed_as_markup(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    long = "x" * 3000
    write_table(("KEY", "N"), [("[bold]", 5), (long, 1234)])
    lines = capfdbinary.readouterr().out.decode().splitlines()
    assert len(lines) == 3
    assert lines[1].startswith("[bold] ")
    assert lines[2].split() == [long, "1234"]
    assert lines[1].index("5") == lines[2].index("4")


def test_one_long_cell_does_not_widen_every_line(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    write_table(("KEY", "N"), [("k" * (1 + i % 20), i) for i in range(300)] + [("x" * 100_000, 300)])
    lines = capfdbinary.readouterr().out.decode().splitlines()
    assert set(map(len, lines[1:-1])) == {len("k" * 20 + "  300")}, "the other rows must be aligned"
    assert lines[-1] == "x" * 100_000 + "  300"


def test_json_escapes_control_characters_without_changing_the_value(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    write_json({"größe": CONTROL_CHARACTERS})
    line = capfdbinary.readouterr().out.decode()
    assert json.loads(line) == {"größe": CONTROL_CHARACTERS}
    assert line.removesuffix("\n").isprintable() and "größe" in line


def test_a_value_on_a_terminal_keeps_its_lines_but_escapes_control_characters(ostraka: Runner, screen: Screen) -> None:
    ostraka("put", "k\n1", f"one\n\ttwo\r\n{CONTROL_CHARACTERS}")
    with redirect_stdout(screen):
        ostraka("get", "k\n1")
        ostraka("get", "k\n1", "--keys-only")
        ostraka("range", "--keys-only")
    shown = "one\n\ttwo\r\n\\x1b[2J\\x07\\x7f\\x9b\\u202e\\u2028\\ufeff\\U000e0041\n"
    assert screen.shown() == shown + "k\\x0a1\n" * 2


def test_a_dump_on_a_terminal_is_the_same_json(ostraka: Runner, screen: Screen) -> None:
    ostraka("put", "k", CONTROL_CHARACTERS)
    with redirect_stdout(screen):
        assert ostraka("dump").code == 0
    record = screen.shown().removesuffix("\n")
    assert record.isprintable() and json.loads(record) == {"key": "k", "value": CONTROL_CHARACTERS}


@pytest.mark.parametrize("encoding", ["latin-1", "ascii", "cp1252", "utf-16"])
def test_characters_outside_the_encoding_are_escaped_and_aligned(encoding: str) -> None:
    screen = Screen(encoding, terminal=False)
    with redirect_stdout(screen):
        write_table(("KEY", "N"), [("größe", 1), ("k \N{EURO SIGN}", 22)])
    first, second = ("größe", "k \N{EURO SIGN}")
    first, second = (key.encode(encoding, "backslashreplace").decode(encoding) for key in (first, second))
    width = max(len(first), len(second))
    assert screen.shown().splitlines()[1:] == [f"{first:{width}}   1", f"{second:{width}}  22"]


STATUS = ("NODE", "ADDRESS", "STATE", "GROUP", "ROLE", "LEADER", "BALLOT", "DECIDED", "APPLIED", "REVISION", "VERSION")


@pytest.mark.parametrize("columns", [20, 40, 60, 80, 100, 200])
def test_addresses_and_numbers_are_not_wrapped_at_any_width(
    screen: Screen, monkeypatch: pytest.MonkeyPatch, columns: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    row = ("not ready", 1, "leader", "n1", 7, 123456, 1234567, 89, "0.1.0")
    with redirect_stdout(screen):
        write_table(STATUS, [(f"n{i}", f"10.0.0.{i}:7401", *row) for i in (1, 2)], breakable=())
    lines = screen.shown().splitlines()
    assert max(map(len, lines)) <= columns
    words = {word for line in lines for word in line.split()}
    assert words >= {*STATUS, "10.0.0.1:7401", "10.0.0.2:7401", "123456", "1234567", "0.1.0"}


def test_a_table_that_fits_has_a_line_for_each_row(screen: Screen) -> None:
    with redirect_stdout(screen):
        write_table(STATUS[:3], [("n1", "10.0.0.1:7401", "ready")], breakable=())
    assert screen.shown() == "NODE  ADDRESS        STATE\nn1    10.0.0.1:7401  ready\n"


def test_long_values_wrap_within_their_column(screen: Screen, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    with redirect_stdout(screen):
        write_table(("KEY", "VALUE", "VERSION"), [("a", "x" * 25, 1), ("b", "two words, and some more", 2)])
    assert screen.shown().splitlines() == [
        "KEY  VALUE             VERSION",
        "a    xxxxxxxxxxxxxxxx        1",
        "     xxxxxxxxx",
        "b    two words, and          2",
        "     some more",
    ]


def test_wide_characters_take_two_columns(screen: Screen) -> None:
    with redirect_stdout(screen):
        write_table(("KEY", "N"), [("日本", 1), ("abcd", 2)])
    assert screen.shown().splitlines() == ["KEY   N", "日本  1", "abcd  2"]
