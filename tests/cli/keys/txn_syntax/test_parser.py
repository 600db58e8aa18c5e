"""The text form of a transaction: its sections, compares, operations and tokens."""

import pytest

from ostraka._protocol.position import Position
from ostraka._util.parsing.decoding import decoded
from ostraka.v1 import kv_pb2
from ostraka_cli.keys.txn_syntax.compares import compare
from ostraka_cli.keys.txn_syntax.operations import operation
from ostraka_cli.keys.txn_syntax.parser import TxnParser, split_lines
from ostraka_cli.keys.txn_syntax.tokens import BadLine, Token, tokenize


@pytest.mark.parametrize(
    ("text", "then", "otherwise"),
    [
        ("absent(a)\n\nput a 1\n\nget a\n", ["put a 1"], ["get a"]),
        ("absent(a)\r\n\r\nput a 1\r\n \t\r\nget a", ["put a 1"], ["get a"]),
        ("# take it\rabsent(a)\r\rput a 1\r\rget a\r", ["put a 1"], ["get a"]),
        ("# take it\rabsent(a)\r\rput a 1\n", ["put a 1"], []),
        ("\nput a 'x\ry'", ["put a 'x\ry'"], []),
        ("\ufeffabsent(a)\n\nput a 1", ["put a 1"], []),
        ("absent(a)\n\u00a0\nput\u00a0a\t1", ["put\u00a0a\t1"], []),
        ("# who\nabsent(a)\n# then\n\nput a 1\n# otherwise\n\nget a", ["put a 1"], ["get a"]),
        ("# take it\n\nabsent(a)\n\nput a 1", ["put a 1"], []),
        ("# who\n\n\nabsent(a)\n\nexists(b)\n\nput a 1", ["put a 1"], []),
        ("# to start with\n\nput a 1", ["put a 1"], []),
        ("ABSENT(a)\n\nPUT a 1 --prev", ["PUT a 1 --prev"], []),
        ("exists(a)\n\notherwise:\nput a 1", [], ["put a 1"]),
        ("if:\n\nexists(a)\n\n\nTHEN\n\nget a\n\n# note\n\nelse:\n\nput a 1\n\n", ["get a"], ["put a 1"]),
        ("exists(a)\n\nget a\n\n\notherwise:\nput a 1", ["get a"], ["put a 1"]),
    ],
)
def test_each_operation_is_assigned_to_the_intended_branch(text: str, then: list[str], otherwise: list[str]) -> None:
    parser = TxnParser()
    for line in split_lines(decoded(text.encode())):
        parser.add(line)
    assert [parser.lines[operation] for operation in parser.then] == then
    assert [parser.lines[operation] for operation in parser.otherwise] == otherwise


@pytest.mark.parametrize("line_end", "\r\x85\u2028\u2029")
def test_a_comment_cannot_hide_further_lines(line_end: str) -> None:
    with pytest.raises(BadLine, match="another kind of line end"):
        TxnParser().add(f"# take it{line_end}absent(a)\n")


@pytest.mark.parametrize("number", ["0", "010", "-1", "+5", "1_000", "2.5", ".5", "1e6", str(2**64)])
def test_a_value_is_ordered_against_a_number_only_in_quotes(number: str) -> None:
    for line in (f"value(a) > {number}", f"val(prefix=a)<{number}"):
        with pytest.raises(BadLine, match="not as numbers"):
            compare(line)

    for rest in (f"= {number}", f"!= {number}", f'> "{number}"', f"< '{number}'"):
        assert compare(f"value(a) {rest}").wire.value == number.encode()
    assert compare(f"value(a) > {number}-rc").wire.value == f"{number}-rc".encode()


def test_typographic_marks_inside_a_word_or_straight_quotes_are_text() -> None:
    assert [str(word) for word in tokenize('O\u2019Neill a=“b” "“hello”" 5\u2033 \u22125')] == [
        "O\u2019Neill",
        "a=“b”",
        "“hello”",
        "5\u2033",
        "\u22125",
    ]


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
    ("line", "message"),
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
def test_bad_compares(line: str, message: str) -> None:
    with pytest.raises(BadLine) as problem:
        compare(line)
    assert message in str(problem.value)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("putt a 1", "unknown operation 'putt': use one of put, get, del, range"),
        ("put a 1 2", "expected put KEY VALUE"),
        ('put "" 1', "do not use an empty key"),
        (
            "put a -5",
            "unknown option -5: expected put KEY VALUE [--prev] [--ttl SECONDS] [--keep-ttl]. "
            "If it is a key or value, quote it",
        ),
        ("put a 1 --keys-only", "unknown option --keys-only"),
        ("get a --revision", "--revision requires a value"),
        ("get a --revision 0", "require a positive integer"),
        ("del", "either a KEY or --prefix"),
        ("del a --prefix b", "either a KEY or --prefix"),
        ("del --range-end b", "either a KEY or --prefix"),
        ("del --prefix p --range-end z", "cannot combine --prefix with --range-end"),
        ('del --prefix ""', "must not be empty"),
        ("range a", "START without END is ambiguous"),
        ("range a --prefix b", "cannot combine --prefix with START or END"),
        ("range --count --limit 1", "only with --start, --prefix and --revision"),
        ("range --sort-by size", "mod or value, not 'size'"),
        ('get "a"b', "check for a missing quote"),
    ],
)
def test_bad_operations(line: str, message: str) -> None:
    with pytest.raises(BadLine) as problem:
        operation(line)
    assert message in str(problem.value)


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
        ("range --start a", {"range": kv_pb2.RangeRequest(key=b"a", range_end=b"\0")}),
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


def test_words_preserve_bytes_that_are_not_utf8() -> None:
    assert [word.text for word in tokenize("\udcff 'a b' \"\\xff\\\\\\t\"")] == [b"\xff", b"a b", b"\xff\\\t"]


def test_a_number_of_thousands_of_digits_is_too_large() -> None:
    assert Token(b"9" * 5000, "bare").number is None
