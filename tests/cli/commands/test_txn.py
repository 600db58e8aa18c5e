"""txn: how a transaction is written, what is told of it, and what of lines that mean nothing."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest

from ostraka.cli.exits import Exit
from ostraka.cli.txn_syntax.compares import compare
from ostraka.cli.txn_syntax.operations import USAGES, operation
from ostraka.cli.txn_syntax.parser import Draft
from ostraka.cli.txn_syntax.tokens import BadLine, as_text, words
from ostraka.errors import OutcomeUnknown
from ostraka.parsing.text import as_utf8
from ostraka.position import Position
from ostraka.v1 import kv_pb2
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


def written(ostraka: Runner, tmp_path: Path, text: str, *arguments: str) -> Outcome:
    (tmp_path / "order").write_text(text)
    return ostraka("txn", str(tmp_path / "order"), *arguments)


def test_what_was_done_is_told_line_by_line(shop: Runner, tmp_path: Path) -> None:
    outcome = written(shop, tmp_path, ORDER)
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
    again = written(shop, tmp_path, ORDER).out.decode().splitlines()
    assert again[0] == "failed: not all compares held, revision 3"
    assert len(again) == 3 and again[2].endswith(r'ada "lovelace"\x0a')


def test_json_has_a_result_for_each_operation(shop: Runner, tmp_path: Path) -> None:
    lines = "\nput b 3 --prev\nget none\nget b --revision 2\nrange a c --keys-only\nrange --count\ndel apples --prev\n"
    assert json.loads(written(shop, tmp_path, lines, "--json").out) == {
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


def test_an_empty_transaction_is_one(ostraka: Runner, tmp_path: Path) -> None:
    assert written(ostraka, tmp_path, "") == (0, b"succeeded, revision 1\n", b"")


class Terminal(io.BytesIO):
    """Somebody who types this."""

    def isatty(self) -> bool:
        return True


def test_by_hand_each_paragraph_is_asked_for_and_a_bad_line_once_more(
    ostraka: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed = Terminal(b'absent("a")\nabsent\n\nput a\nput a 1\n\n\ny\n')
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(typed))
    outcome = ostraka("txn")
    assert outcome.code == 0
    assert outcome.out.startswith(b"succeeded, revision 2\n")
    asked = outcome.err.decode().splitlines()
    assert asked == [
        "Enter the compares (finish with an empty line):",
        '  absent needs a key in parentheses: absent("key")',
        "Enter the operations to run if all compares are true (finish with an empty line):",
        "  expected put KEY VALUE [--prev]; quote arguments that contain spaces, and do not use an empty key",
        "Enter the operations to run otherwise (finish with an empty line):",
        "Some lines were invalid. Run the transaction without them? [y/N]",
    ]


def test_a_pasted_text_with_a_bad_compare_is_not_done_without_it(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    pasted = "absent(“lock”)\n\nput lock ada\n\n\n".encode()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(Terminal(pasted)))
    outcome = ostraka("txn")
    assert (outcome.code, client.calls) == (Exit.USAGE, [])
    assert outcome.err.endswith(b"nothing was changed\n")


@pytest.mark.parametrize(
    ("text", "then", "otherwise"),
    [
        ("absent(a)\n\nput a 1\n\nget a\n", ["put a 1"], ["get a"]),
        ("absent(a)\r\n\r\nput a 1\r\n \t\r\nget a", ["put a 1"], ["get a"]),
        ("\ufeffabsent(a)\n\nput a 1", ["put a 1"], []),
        ("absent(a)\n\u00a0\nput\u00a0a\t1", ["put\u00a0a\t1"], []),
        ("# who\nabsent(a)\n# then\n\nput a 1\n# otherwise\n\nget a", ["put a 1"], ["get a"]),
        ("# take it\n\nabsent(a)\n\nput a 1", ["put a 1"], []),
        ("# who\n\n\nabsent(a)\n\nexists(b)\n\nput a 1", ["put a 1"], []),
        ("# to start with\n\nput a 1", ["put a 1"], []),
        ("ABSENT(a)\n\nPUT a 1 --prev", ["PUT a 1 --prev"], []),
        ("exists(a)\n\notherwise:\nput a 1", [], ["put a 1"]),
        ("if:\n\nexists(a)\n\n\nTHEN\n\nget a\n\n# tell\n\nelse:\n\nput a 1\n\n", ["get a"], ["put a 1"]),
        ("exists(a)\n\nget a\n\n\notherwise:\nput a 1", ["get a"], ["put a 1"]),
    ],
)
def test_each_operation_belongs_to_the_list_that_is_meant(text: str, then: list[str], otherwise: list[str]) -> None:
    draft = Draft()
    for line in as_utf8(text.encode()).split(b"\n"):
        draft.add(as_text(line))
    assert [draft.lines[operation] for operation in draft.then] == then
    assert [draft.lines[operation] for operation in draft.otherwise] == otherwise


ABOVE = "write `then:` or `otherwise:` on a line above it"


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("absent(a)\n\n\nput a 1\n", 4, f"when the compares succeed or when they fail: {ABOVE}\n  put a 1"),
        ("absent(a)\n\n# then: take it\n\nput a 1\n", 5, f"when the compares succeed or when they fail: {ABOVE}"),
        ("\n\nput a 1\n", 3, "when the compares succeed or when they fail"),
        ("absent(a)\n\n\n\nput a 1\n", 5, f"Remove the extra empty lines, or {ABOVE}"),
        ("absent(a)\n\nput a 1\n\n\nput b 1\n", 6, "unexpected operation after the end of the transaction"),
        ("absent(a)\n\nthen:\nput a 1\n\nput b 1\n", 6, "when the compares succeed or when they fail"),
        ("absent(a)\n\n# otherwise\nget a\n", 4, "the comment above names a different list, but this line is among"),
        ("absent(a)\n\nput a 1\n# else:\nget a\n", 5, "the comment above names a different list"),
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
def test_what_might_do_the_opposite_is_refused_with_line_text_and_remedy(
    ostraka: Runner, client: FakeClient, tmp_path: Path, text: str, line: int, says: str
) -> None:
    outcome = written(ostraka, tmp_path, text)
    assert (outcome.code, client.calls) == (Exit.USAGE, [])
    said = outcome.err.decode()
    assert f"line {line}: " in said and says in said
    assert said.endswith(f"\n  {text.splitlines()[line - 1].strip()}\n")


def test_typographic_marks_inside_a_word_or_straight_quotes_are_text() -> None:
    assert [str(word) for word in words('O\u2019Neill a=“b” "“hello”" 5\u2033 \u22125')] == [
        "O\u2019Neill",
        "a=“b”",
        "“hello”",
        "5\u2033",
        "\u22125",
    ]


def test_a_list_that_can_never_be_done_is_pointed_out(ostraka: Runner, tmp_path: Path) -> None:
    outcome = written(ostraka, tmp_path, "\nput a 1\n\nput b 1\n")
    assert outcome.code == 0
    assert b"the `otherwise` operations will never run" in outcome.err


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("put a 1\n", 'line 1: expected a compare, not \'put\'. Examples: value("a") = "1"'),
        ("absent(a)\n\nput a\n", "line 3: expected put KEY VALUE [--prev]"),
        ("# a\n\nput a 1\n\n\nput b 2\n", "line 6: unexpected operation after the end of the transaction"),
        ('\nput a "1\n', "line 2: syntax error at '\"1': check for a missing quote"),
    ],
)
def test_a_bad_line_is_named_and_nothing_is_sent(
    ostraka: Runner, client: FakeClient, tmp_path: Path, text: str, says: str
) -> None:
    outcome = written(ostraka, tmp_path, text)
    assert (outcome.code, outcome.out) == (Exit.USAGE, b"")
    assert says in outcome.err.decode()
    assert client.calls == []


def test_an_unknown_outcome_has_its_exit_code(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    client.failures.append(OutcomeUnknown("the connection broke"))
    assert written(ostraka, tmp_path, "\nput a 1\n").code == Exit.UNKNOWN


@pytest.mark.parametrize(
    ("line", "key", "range_end", "operator", "target", "operand"),
    [
        ('value("a") = "1"', b"a", b"", kv_pb2.Compare.EQUAL, "value", b"1"),
        ('val(a)=="x y"', b"a", b"", kv_pb2.Compare.EQUAL, "value", b"x y"),
        ("value('a\\n') != \"\\x00\\xff\"", b"a\\n", b"", kv_pb2.Compare.NOT_EQUAL, "value", b"\0\xff"),
        ("version(a, c) > 0", b"a", b"c", kv_pb2.Compare.GREATER, "version", 0),
        ('version(prefix="a/") = 0', b"a/", b"a0", kv_pb2.Compare.EQUAL, "version", 0),
        ('mod("a") < "41"', b"a", b"", kv_pb2.Compare.LESS, "mod_revision", 41),
        ("create(a) = 7", b"a", b"", kv_pb2.Compare.EQUAL, "create_revision", 7),
        ("lease(a) = 0", b"a", b"", kv_pb2.Compare.EQUAL, "lease", 0),
        ("absent(a)", b"a", b"", kv_pb2.Compare.EQUAL, "version", 0),
        ('exists(prefix="a")', b"a", b"b", kv_pb2.Compare.GREATER, "version", 0),
        ('value("prefix") = "="', b"prefix", b"", kv_pb2.Compare.EQUAL, "value", b"="),
    ],
)
def test_compares(
    line: str,
    key: bytes,
    range_end: bytes,
    operator: kv_pb2.Compare.Operator.ValueType,
    target: str,
    operand: bytes | int,
) -> None:
    wire = compare(line).wire
    assert (wire.key, wire.range_end, wire.operator, wire.WhichOneof("target")) == (key, range_end, operator, target)
    assert getattr(wire, target) == operand


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("values(a) = 1", "expected a compare"),
        ("= 1", "expected a compare"),
        ("value = 1", "needs a key in parentheses"),
        ("value() = 1", 'expected value("key")'),
        ('value("") = 1', "non-empty arguments"),
        ("value(a, b, c) = 1", 'expected value("key")'),
        ('value(suffix="a") = 1', 'expected value("key")'),
        ("value(a)", "after the parenthesis"),
        ("value(a) =", "after the parenthesis"),
        ("value(a) = 1 2", "after the parenthesis"),
        ("value(a) = =", "after the parenthesis"),
        ("version(a) = x", "a non-negative integer, not 'x'"),
        ("version(a) = 18446744073709551616", "a non-negative integer"),
        ("version(a) >= 1", "after the parenthesis"),
        ("absent(a) = 1", "takes no operator or operand"),
        ('value("a = 1', "check for a missing quote"),
        ('value("\\q") = 1', "unknown escape \\q"),
    ],
)
def test_bad_compares(line: str, says: str) -> None:
    with pytest.raises(BadLine) as problem:
        compare(line)
    assert says in str(problem.value)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("putt a 1", "unknown operation 'putt': use one of put, get, del, range"),
        ("put a 1 2", "expected put KEY VALUE"),
        ('put "" 1', "do not use an empty key"),
        ("put a -5", "unknown option -5: expected put KEY VALUE [--prev]. If it is a key or value, quote it"),
        ("put a 1 --keys-only", "unknown option --keys-only"),
        ("get a --revision", "--revision requires a value"),
        ("get a --revision 0", "expected a positive integer"),
        ("del", "either a KEY or --prefix"),
        ("del a --prefix b", "either a KEY or --prefix"),
        ("del --range-end b", "either a KEY or --prefix"),
        ('del --prefix ""', "must not be empty"),
        ("range a --prefix b", "cannot combine --prefix with START or END"),
        ("range --count --limit 1", "only with --prefix and --revision"),
        ("range --sort-by size", "mod or value, not 'size'"),
        ('get "a"b', "check for a missing quote"),
    ],
)
def test_bad_operations(line: str, says: str) -> None:
    with pytest.raises(BadLine) as problem:
        operation(line)
    assert says in str(problem.value)


@pytest.mark.parametrize(
    ("line", "wire"),
    [
        ('put a "-5"', {"put": kv_pb2.PutRequest(key=b"a", value=b"-5")}),
        ("range --prefix=a/ --limit=1_000", {"range": kv_pb2.RangeRequest(key=b"a/", range_end=b"a0", limit=1000)}),
        ("put a b=c --prev", {"put": kv_pb2.PutRequest(key=b"a", value=b"b=c", prev_kv=True)}),
        ("put a ''", {"put": kv_pb2.PutRequest(key=b"a")}),
        ("put a -", {"put": kv_pb2.PutRequest(key=b"a", value=b"-")}),
        ("get ä", {"get": kv_pb2.GetRequest(key="ä".encode())}),
        ("get a --revision 3", {"get": kv_pb2.GetRequest(key=b"a", revision=3)}),
        (f"get a --revision {Position.at(3, b'a', b'')}", {"get": kv_pb2.GetRequest(key=b"a", revision=3)}),
        ("del a", {"delete": kv_pb2.DeleteRequest(key=b"a")}),
        ("del a --range-end c", {"delete": kv_pb2.DeleteRequest(key=b"a", range_end=b"c")}),
        ("del --prefix a", {"delete": kv_pb2.DeleteRequest(key=b"a", range_end=b"b")}),
        ("range", {"range": kv_pb2.RangeRequest(key=b"\0", range_end=b"\0")}),
        ("range a", {"range": kv_pb2.RangeRequest(key=b"a", range_end=b"\0")}),
        (
            "range a c --limit 2 --keys-only --sort-by mod --descending --revision 3",
            {
                "range": kv_pb2.RangeRequest(
                    key=b"a",
                    range_end=b"c",
                    limit=2,
                    keys_only=True,
                    sort_target=kv_pb2.BY_MOD_REVISION,
                    sort_order=kv_pb2.DESCENDING,
                    revision=3,
                )
            },
        ),
        (
            "range --count --prefix a",
            {"range": kv_pb2.RangeRequest(key=b"a", range_end=b"b", count_only=True)},
        ),
    ],
)
def test_operations(line: str, wire: dict[str, kv_pb2.PutRequest]) -> None:
    made = kv_pb2.Operation()
    operation(line).put_into(made)
    ((kind, request),) = wire.items()
    assert made.WhichOneof("request") == kind and getattr(made, kind) == request


def test_words_keep_bytes_that_are_no_text() -> None:
    assert [word.text for word in words("\udcff 'a b' \"\\xff\\\\\\t\"")] == [b"\xff", b"a b", b"\xff\\\t"]


def test_the_help_shows_every_operation(ostraka: Runner) -> None:
    said = " ".join(ostraka("txn", "--help").out.decode().split())
    for usage in USAGES:
        for part in usage.replace("[", " ").replace("]", " ").split():
            assert part in said
