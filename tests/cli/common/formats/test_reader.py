"""Reads the files that users have, including the exports of other stores."""

import base64
import io
import json
import tracemalloc
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_cli.common.formats import csv_reader, json_reader
from ostraka_cli.common.formats.reader import Format, read_records
from ostraka_cli.common.formats.records import BadFile, encode_record

PAIRS = [
    (b"prices/bread", b"12.50"),
    ("prices/größe".encode(), b"1,250"),
    (b"note", b'say "hi"\r\nbye; '),
    (b"none", b""),
]


def read(data: bytes, format: Format | None = None, warnings: list[str] | None = None) -> list[tuple[bytes, bytes]]:
    warn = (warnings if warnings is not None else []).append
    return [(record.key, record.value) for record in read_records(io.BytesIO(data), format, warn)]


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def texts() -> list[dict[str, object]]:
    return [{"key": key.decode(), "value": value.decode()} for key, value in PAIRS]


OWN = b"".join(encode_record(*pair) for pair in PAIRS)
RANGE_OUTPUT = [record | {"create_revision": 2, "mod_revision": 3, "version": 1} for record in texts()]
CSV = 'key,value\nprices/bread,12.50\nprices/größe,"1,250"\nnote,"say ""hi""\r\nbye; "\nnone,\n'
CONSUL = [{"key": key.decode(), "flags": 42, "value": encoded(value)} for key, value in PAIRS]
CONSUL_HTTP = [
    {
        "LockIndex": 0,
        "Key": key.decode(),
        "Flags": 0,
        "Value": encoded(value) or None,
        "CreateIndex": 7,
        "ModifyIndex": 7,
    }
    for key, value in PAIRS
]
ETCD_KEYS = [
    {"key": encoded(key), "create_revision": 2, "mod_revision": 3, "version": 1}
    | ({"value": encoded(value)} if value else {})
    for key, value in PAIRS
]
ETCD = {"header": {"cluster_id": 14841639068965178418, "revision": 5}, "kvs": ETCD_KEYS, "count": len(PAIRS)}

SAMPLES = {
    "a line each": OWN.decode(),
    "what range --json prints": "\n".join(map(json.dumps, RANGE_OUTPUT)),
    "an array": json.dumps(texts()),
    "indented": json.dumps(texts(), indent=4),
    "indented, one after the other": "\n".join(json.dumps(each, indent="\t") for each in texts()),
    "CSV": CSV,
    "Consul": json.dumps(CONSUL, indent="\t"),
    "Consul over HTTP": json.dumps(CONSUL_HTTP),
    "etcd": json.dumps(ETCD) + "\n",
    "etcd, fields sorted": json.dumps(ETCD, sort_keys=True, indent=2),
    "etcd, several responses": json.dumps(ETCD | {"kvs": ETCD_KEYS[:1]}) + json.dumps(ETCD | {"kvs": ETCD_KEYS[1:]}),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("sample", SAMPLES)
def test_each_format_is_recognised_in_each_encoding(sample: str, encoding: str) -> None:
    assert read(SAMPLES[sample].encode(encoding)) == PAIRS


@pytest.mark.parametrize("sample", [name for name in SAMPLES if "Consul" not in name and "etcd" not in name])
def test_whitespace_and_byte_order_marks_between_records_are_ignored(sample: str) -> None:
    between = b"\xef\xbb\xbf\r\n  \r\n"
    data = SAMPLES[sample].encode()
    assert read(between + data + between) == PAIRS
    if sample != "CSV":
        assert read(data + between + data) == PAIRS * 2


@pytest.mark.parametrize(
    ("sample", "format"), [("Consul", "consul"), ("etcd", "etcd"), ("CSV", "csv"), ("an array", "json")]
)
def test_a_format_may_be_given_explicitly(sample: str, format: Format) -> None:
    assert read(SAMPLES[sample].encode(), format) == PAIRS
    others = {"consul", "etcd", "json"} - {format}
    for other in others if sample != "CSV" else ():
        with pytest.raises(BadFile):
            read(SAMPLES[sample].encode(), other)


@pytest.mark.parametrize("format", ["json", "csv", "etcd", "consul", None])
@pytest.mark.parametrize("data", [b"", b"\n \r\n", b"\xef\xbb\xbf"])
def test_an_empty_file_has_no_records(data: bytes, format: Format | None) -> None:
    assert read(data, format) == []


def test_exports_without_keys() -> None:
    assert read(b"[]\n") == read(b'{"header":{"revision":1}}\n') == read(b"key,value\n") == []


def test_bare_etcd_records_need_an_explicit_format() -> None:
    lines = "\n".join(map(json.dumps, ETCD_KEYS)).encode()
    assert read(lines, "etcd") == PAIRS
    with pytest.raises(
        BadFile, match=r"line 1: cannot determine whether this is an etcd record.* --format etcd or --format json"
    ):
        read(lines)


@pytest.mark.parametrize(
    ("changed", "warnings"),
    [
        (CSV.replace("key,value", "Key , VALUE"), []),
        (CSV.replace("\n", "\r\n").replace("\r\r", "\r"), []),
        ("Prices of May\n\n" + CSV, []),
        ("sep=,\n" + CSV, []),
        (CSV + ",\n\n  ,\n", []),
        ("value,key\n12.50,prices/bread\n", []),
        ("key;value\nprices/bread;12.50\n", []),
        ("key\tvalue\nprices/bread\t12.50\n", []),
        ("key|value|\nprices/bread|12.50|\n", []),
        ("key, value\nprices/bread, 12.50\n", []),
        ("key,value_base64\nprices/bread,MTIuNTA=\n", []),
        ("key,value,value_base64\nprices/bread,12.50,\n", []),
        ("key,value,mod revision\nprices/bread,12.50,7\n", []),
        ("key,value,Remarks\nprices/bread,12.50,checked\n", ["ignoring columns other than key and value: Remarks"]),
    ],
)
def test_csv_variants_from_spreadsheets_are_read(changed: str, warnings: list[str]) -> None:
    reported: list[str] = []
    found = read(changed.encode(), warnings=reported)
    assert found in (PAIRS, PAIRS[:1])
    assert reported == warnings


@pytest.mark.parametrize(("row", "name"), [(b"k,aw==,v,\n", "key"), (b"k,,plain,dg==\n", "value")])
def test_a_csv_row_cannot_fill_both_a_plain_and_a_base64_column(row: bytes, name: str) -> None:
    valid = b"key,key_base64,value,value_base64\na,,1,\n,Yg==,,Mg==\nc,,,\n"
    assert read(valid) == [(b"a", b"1"), (b"b", b"2"), (b"c", b"")]

    with pytest.raises(BadFile, match=f"line 5: the row fills both '{name}' and '{name}_base64'"):
        read(valid + row)


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (
            b"key,value\na,1\nb,2,3\n",
            "line 3: '3' is in a column with no CSV header: if a value contains ',', enclose it in quotes",
        ),
        (b"key,value\na,1\n\nb\n", "line 4: the row that starts with 'b' has too few columns"),
        (b'key,value\n"a\nb",1\nc,"2\n', "line 4: invalid CSV: unexpected end of data"),
        (b"key,value\na,1\nkey,value\n", "line 3: the CSV header is repeated"),
        (b"| key | value |\n|-----|-------|\n| a   | 1     |\n", "line 1: the file is a Markdown table"),
        (b"|key|value|\n|:-|-:|\n|a|1|\n", "line 2: the file is a Markdown table"),
        (b" key | value\n-----+------\n a   | 1\n", "line 1: the file is a Markdown table"),
        (b"key,value,value\n", "line 1: two columns are named 'value'"),
        (b"a,1\nkey,value\n", "line 1: 'a,1' comes before the header on line 2"),
        (
            b"\na,1\n",
            "line 2: 'a,1' is neither JSON nor a CSV header; a CSV file needs a header with the columns key and value",
        ),
        (b"KEY  VALUE  VERSION\na    1            1\n", "line 1: 'KEY  VALUE  VERSION' is neither JSON nor"),
        (
            b'{"key":"a","value":"1"}\n{"key":"b"\n{"key":"c","value":"3"}\n',
            "line 2: invalid JSON: Expecting ',' delimiter",
        ),
        (b'[\n{"key":"a","value":"1"},\n]', "line 3: invalid JSON: trailing comma before ']'"),
        (b'{"key":"a",\n"value":"1",}', "line 2: invalid JSON: "),
        (b'[{"key":"a","value":"1"}', "line 1: invalid JSON: expected ',' or ']' before the end of the file"),
        (b'\n{"key":"a","value":"1', "the file ends in the middle of a record"),
        (b'{"key":"a","value":1250}', "line 1: 'value' must be a string, not 1250: put it in quotes"),
        (b'[["a","1"]]', "line 1: the record is not a JSON object"),
        (b"[" * 100_000, "nested too deeply"),
        (b'{"key":"a","value":"1"}\n7\n', "line 2: the record is not a JSON object"),
        (b'{"key":"\\ud800","value":""}', "line 1: 'key': \\ud800 is an unpaired surrogate"),
        (b'{"header":{},"responses":[]}', "line 1: unknown field 'responses'"),
        (b'{"header":{},"kvs":[{"key":"?"}]}', "line 1: 'key': '?' is not base64"),
        (b'[{"key":"a","flags":0,"value":"?"}]', "line 1: 'value': '?' is not base64"),
    ],
)
def test_an_unreadable_file_is_reported_with_its_line(data: bytes, problem: str) -> None:
    with pytest.raises(BadFile) as caught:
        read(data)
    assert problem in str(caught.value)


@pytest.mark.deep
@given(
    st.lists(st.tuples(st.binary(min_size=1, max_size=9), st.binary() | st.text().map(str.encode)), max_size=9),
    st.data(),
)
def test_every_record_is_read_wherever_the_input_is_split(
    pairs: list[tuple[bytes, bytes]], data: st.DataObject
) -> None:
    text = b"".join(encode_record(*pair) for pair in pairs).decode()

    def pieces(characters: int) -> str:
        nonlocal text
        cut = data.draw(st.integers(1, 20))
        piece, text = text[:cut], text[cut:]
        return piece

    reader = json_reader.JsonReader(pieces)
    lines = []
    while reader.peek():
        lines.append((reader.line, reader.value()))
    assert [line for line, _ in lines] == list(range(1, len(pairs) + 1))
    assert [encode_record(*pair) for pair in pairs] == [
        json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode() + b"\n" for _, value in lines
    ]


class Endless(io.RawIOBase):
    """An endless file that has `head` and then repeats `piece`. It counts the bytes that are read."""

    def __init__(self, head: bytes, piece: bytes) -> None:
        self.head, self.piece = head, piece
        self.count = 0

    def read1(self, size: int) -> bytes:
        data, self.head = self.head or self.piece, b""
        self.count += len(data)
        return data[:size]


@pytest.mark.deep
@pytest.mark.parametrize(
    "head", [b'{"key":"a","value":"', b'[{"key":"a","value":"', b'key,value\na,"', b"key,value\na,"]
)
def test_an_endless_record_is_rejected_before_it_exhausts_memory(head: bytes) -> None:
    file = Endless(head, b"y" * 8192)
    with pytest.raises(BadFile, match=r"line [12]: "):
        list(read_records(file, None, print))  # type: ignore[arg-type]
    assert file.count < 60 << 20


@pytest.mark.parametrize("piece", [b'{"key":"k","value":"v"},', b"0,", b"[],"])
def test_one_endless_json_object_is_rejected_early(piece: bytes) -> None:
    file = Endless(b'{"settings":[', piece * 100)
    with pytest.raises(BadFile, match="line 1: the JSON value has too many parts"):
        list(read_records(file, None, print))  # type: ignore[arg-type]
    assert file.count < 1 << 20


def test_the_commas_and_quotes_inside_a_long_value_are_not_counted_as_parts() -> None:
    value = b'{"a":["b\\",1],' * 20_000
    assert read(encode_record(b"k", value)) == [(b"k", value)]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("head", "piece"),
    [
        (b'{"header":{},"kvs":[', b'{"key":"YQ==","value":"' + b"eHh4" * 300 + b'"},'),
        (b"[", b'{"key":"a","flags":0,"value":"' + b"eHh4" * 300 + b'"},'),
        (b"key,value\n", b"a," + b"x" * 1200 + b"\n"),
    ],
)
def test_memory_does_not_grow_with_the_file(head: bytes, piece: bytes) -> None:
    records: Iterator[object] = read_records(Endless(head, piece), None, print)  # type: ignore[arg-type]
    next(records)
    tracemalloc.start()
    for _ in range(3_000):
        next(records)
    _now, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 2_000_000


@pytest.mark.deep
def test_an_oversized_field_in_the_first_csv_line_is_a_bad_file() -> None:
    field = b"x" * (csv_reader.FIELD_CHARACTERS_MAX + 1)
    with pytest.raises(BadFile, match="invalid CSV: field larger than field limit"):
        read(field + b"\nkey,value\na,1\n", "csv")


def test_a_byte_order_mark_is_kept_inside_a_csv_value_but_not_before_a_record() -> None:
    files = ['key,value\na,"one\n\ufefftwo"\n', '"b",2\n', "\n", "c,3\n"]
    data = b"".join(file.encode("utf-8-sig") for file in files)
    assert read(data) == [(b"a", "one\n\ufefftwo".encode()), (b"b", b"2"), (b"c", b"3")]
