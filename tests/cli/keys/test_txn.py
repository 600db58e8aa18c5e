"""The `txn` command: its prompts, its output, and how it reports invalid lines."""

import io
import json
from pathlib import Path

import pytest

from ostraka.errors import OutcomeUnknown
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import printable
from ostraka_cli.keys.txn_syntax.operations import USAGES
from tests.cli.fakes import FakeClient, Outcome, Runner

ORDER = """# who comes first
value(apples) = 1
absent("order")

put apples 0
put order "ada \\"lovelace\\"\\n" --prev
get order
range --prefix a --limit 1
range --count
del none

get order
"""


@pytest.fixture
def shop(ostraka: Runner, tmp_path: Path) -> Runner:
    (tmp_path / "start").write_text("\nput apples 1\nput b 2\n")
    assert ostraka("txn", str(tmp_path / "start")).code == 0
    return ostraka


def run_txn(ostraka: Runner, tmp_path: Path, text: str, *arguments: str) -> Outcome:
    (tmp_path / "order").write_text(text)
    return ostraka("txn", str(tmp_path / "order"), *arguments)


def test_a_file_with_cr_line_ends_is_run(shop: Runner, tmp_path: Path) -> None:
    outcome = run_txn(shop, tmp_path, ORDER.replace("\n", "\r"))
    assert outcome.out.startswith(b"succeeded, revision 3")


def test_each_operation_is_printed_with_its_result(shop: Runner, tmp_path: Path) -> None:
    outcome = run_txn(shop, tmp_path, ORDER)
    assert (outcome.code, outcome.err) == (0, b"")
    first, head, *rows = outcome.out.decode().splitlines()
    assert (first, head.split()) == ("succeeded, revision 3", ["OPERATION", "RESULT"])
    second_column = head.index("RESULT")
    assert [(row[:second_column].rstrip(), row[second_column:].rstrip()) for row in rows] == [
        ("put apples 0", "revision 3"),
        (r'put order "ada \"lovelace\"\n" --prev', "revision 3"),
        ("get order", r'ada "lovelace"\x0a'),
        ("range --prefix a --limit 1", "1 of 1 keys"),
        ("  apples", "0"),
        ("range --count", "3 keys"),
        ("del none", "0 deleted"),
    ]
    again = run_txn(shop, tmp_path, ORDER).out.decode().splitlines()
    assert again[0] == "failed: not all compares held, revision 3"
    assert len(again) == 3 and again[2].endswith(r'ada "lovelace"\x0a')


def test_json_has_a_result_for_each_operation(shop: Runner, tmp_path: Path) -> None:
    lines = "\nput b 3 --prev\nget none\nget b --revision 2\nrange a c --keys-only\nrange --count\ndel apples --prev\n"
    assert json.loads(run_txn(shop, tmp_path, lines, "--json").out) == {
        "succeeded": True,
        "revision": 3,
        "results": [
            {
                "put": {
                    "revision": 3,
                    "prev": {"key": "b", "value": "2", "create_revision": 2, "mod_revision": 2, "version": 1},
                }
            },
            {"get": None},
            {"get": {"key": "b", "value": "2", "create_revision": 2, "mod_revision": 2, "version": 1}},
            {
                "range": {
                    "keys": [
                        {"key": "apples", "value": "", "create_revision": 2, "mod_revision": 2, "version": 1},
                        {"key": "b", "value": "", "create_revision": 2, "mod_revision": 3, "version": 2},
                    ],
                    "more": False,
                    "count": 2,
                }
            },
            {"count": 2},
            {
                "deleted": 1,
                "prev": [{"key": "apples", "value": "1", "create_revision": 2, "mod_revision": 2, "version": 1}],
            },
        ],
    }


def test_an_empty_transaction_succeeds(ostraka: Runner, tmp_path: Path) -> None:
    assert run_txn(ostraka, tmp_path, "") == (0, b"succeeded, revision 1\n", b"")


class Terminal(io.BytesIO):
    """A terminal on which a user types the given bytes."""

    def isatty(self) -> bool:
        return True


def test_a_terminal_prompts_for_each_section_and_reports_invalid_lines(
    ostraka: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed = Terminal(b'absent("a")\nabsent\n\nput a\nput a 1\n\n\ny\n')
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(typed))
    outcome = ostraka("txn")
    assert outcome.code == 0
    assert outcome.out.startswith(b"succeeded, revision 2\n")
    prompts = outcome.err.decode().splitlines()
    assert prompts == [
        "Enter the compares (finish with an empty line):",
        '  absent needs a key in parentheses: absent("key")',
        "Enter the operations to run if all compares are true (finish with an empty line):",
        "  expected put KEY VALUE [--prev] [--ttl SECONDS] [--keep-ttl]; quote arguments that contain spaces, and "
        "do not use an empty key",
        "Enter the operations to run otherwise (finish with an empty line):",
        "Some lines were invalid. Run the transaction without them? [y/N]",
    ]


def test_pasted_text_with_an_invalid_compare_is_not_run_without_it(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    pasted = "absent(“lock”)\n\nput lock ada\n\n\n".encode()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(Terminal(pasted)))
    outcome = ostraka("txn")
    assert (outcome.code, client.calls) == (Exit.USAGE, [])
    assert outcome.err.endswith(b"nothing was changed\n")


ABOVE = "write `then:` or `otherwise:` on a line above it"


@pytest.mark.deep
@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("absent(a)\n\n\nput a 1\n", 4, f"when the compares succeed or when they fail: {ABOVE}\n  put a 1"),
        ("absent(a)\n\n# then: take it\n\nput a 1\n", 5, f"when the compares succeed or when they fail: {ABOVE}"),
        ("\n\nput a 1\n", 3, "when the compares succeed or when they fail"),
        ("absent(a)\n\n\n\nput a 1\n", 5, f"Remove the extra empty lines, or {ABOVE}"),
        ("absent(a)\n\nput a 1\n\n\nput b 1\n", 6, "unexpected operation after the end of the transaction"),
        ("absent(a)\n\nthen:\nput a 1\n\nput b 1\n", 6, "when the compares succeed or when they fail"),
        (
            "absent(a)\n\n# otherwise\nget a\n",
            4,
            "the comment above names a different branch of the transaction, but this line is among",
        ),
        ("absent(a)\n\nput a 1\n# else:\nget a\n", 5, "the comment above names a different branch of the transaction"),
        ("absent(a)\n\nput a 1\n\nthen:\nput b 1\n", 5, "'then:' is repeated or out of order"),
        ("otherwise:\nget a\nthen:\nput a 1\n", 3, "'then:' is repeated or out of order"),
        ("absent(a)\nput a 1\n", 2, "To start the operations, add an empty line first"),
        ("absent(“a”)\n\nput a 1\n", 1, "“a” has typographic quotes, which would become part of the text"),
        ("value(a) = “x y”\n\nput a 1\n", 1, "“x has typographic quotes"),
        ("absent(a)\n\nput a »1«\n", 3, "»1« has typographic quotes"),
        ("absent(`a`)\n\nput a 1\n", 1, "`a` has typographic quotes"),
        ('absent("a\u200b")\n\nput a 1\n', 1, "the invisible character U+200B"),
        ("\nrange \u2013prefix a/\n", 2, "starts with a typographic dash: write --prefix"),
    ],
)
def test_ambiguous_input_is_rejected_with_its_line_and_a_remedy(
    ostraka: Runner, client: FakeClient, tmp_path: Path, text: str, line: int, message: str
) -> None:
    outcome = run_txn(ostraka, tmp_path, text)
    assert (outcome.code, client.calls) == (Exit.USAGE, [])
    printed = outcome.err.decode()
    assert f"line {line}: " in printed and message in printed
    assert printed.endswith(f"\n  {printable(text.splitlines()[line - 1].strip())}\n")


def test_an_unreachable_branch_causes_a_warning(ostraka: Runner, tmp_path: Path) -> None:
    outcome = run_txn(ostraka, tmp_path, "\nput a 1\n\nput b 1\n")
    assert outcome.code == 0
    assert b"the `otherwise` operations will never run" in outcome.err


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("put a 1\n", 'line 1: expected a compare, not \'put\'. Examples: value("a") = "1"'),
        ("absent(a)\n\nput a\n", "line 3: expected put KEY VALUE [--prev] [--ttl SECONDS] [--keep-ttl]"),
        ("# a\n\nput a 1\n\n\nput b 2\n", "line 6: unexpected operation after the end of the transaction"),
        ('\nput a "1\n', "line 2: syntax error at '\"1': check for a missing quote"),
    ],
)
def test_an_invalid_line_is_reported_and_nothing_is_sent(
    ostraka: Runner, client: FakeClient, tmp_path: Path, text: str, message: str
) -> None:
    outcome = run_txn(ostraka, tmp_path, text)
    assert (outcome.code, outcome.out) == (Exit.USAGE, b"")
    assert message in outcome.err.decode()
    assert client.calls == []


def test_an_unknown_outcome_has_its_exit_code(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    client.failures.append(OutcomeUnknown("the connection broke"))
    assert run_txn(ostraka, tmp_path, "\nput a 1\n").code == Exit.UNKNOWN


def test_the_help_shows_every_operation(ostraka: Runner) -> None:
    printed = " ".join(ostraka("txn", "--help").out.decode().split())
    for usage in USAGES:
        for part in usage.replace("[", " ").replace("]", " ").split():
            assert part in printed
