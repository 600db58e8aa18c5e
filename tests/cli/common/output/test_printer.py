"""`Session.print` writes either the JSON document or the report of a result."""

from contextlib import redirect_stdout

from ostraka_cli.common.output.printer import Note, Table
from ostraka_cli.common.session import Session
from tests.cli.common.output.screens import Screen

REPORT = ["first", b"\xff\n", Table(("A", "B", "N"), [("a", "b", 10)], hidden=("B",)), Note("a \x1b note"), "last"]


def test_a_report_is_printed_in_order_with_its_notes_on_standard_error(capfdbinary):
    Session().print({"n": 10}, REPORT)
    assert capfdbinary.readouterr() == (b"first\n\xff\nA   N\na  10\nlast\n", b"a \\x1b note\n")


def test_json_replaces_the_whole_report_including_its_notes(capfdbinary):
    Session(json=True).print(lambda: {"n": 10}, REPORT)
    assert capfdbinary.readouterr() == (b'{"n":10}\n', b"")


def test_a_single_line_is_utf8_but_a_report_uses_the_encoding_of_the_output():
    with redirect_stdout(screen := Screen("latin-1", terminal=False)):
        Session().print({}, "ö")
        Session().print({}, ["ö"])
    assert screen.buffer.getvalue() == b"\xc3\xb6\n\xf6\n"
