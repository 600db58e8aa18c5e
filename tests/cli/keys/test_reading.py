"""The commands `get` and `compact`, and the read options of `get`, `range` and `--count`."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from ostraka import errors
from ostraka._protocol.position import Position
from ostraka.v1 import common_pb2
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.parameters import moment
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture
def filled(ostraka: Runner, client: FakeClient) -> Runner:
    for key in ("a1", "a2", "b1"):
        ostraka("put", key, f"value of {key}")
    client.calls.clear()
    return ostraka


def test_a_time_is_relative_or_absolute() -> None:
    before = datetime.now(UTC)
    assert before - timedelta(minutes=10) <= moment("10m") <= datetime.now(UTC) - timedelta(minutes=10)
    assert moment("2024-03-01T12:00+01:00") == datetime(2024, 3, 1, 11, tzinfo=UTC)


@pytest.mark.parametrize("text", ["10", "2024", "01/02/2024", "9999-01-01"])
def test_an_invalid_or_future_time_is_a_usage_error(filled: Runner, client: FakeClient, text: str) -> None:
    for command in ("get", "range"):
        outcome = filled(command, "a1", "--at", text)
        assert outcome.code == Exit.USAGE
        assert text.encode() in outcome.err
    assert client.calls == []


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("options", "given"),
    [
        ((), {}),
        (("--revision", "7"), {"revision": 7}),
        (("--at", "2024-03-01T12:00Z"), {"at": datetime(2024, 3, 1, 12, tzinfo=UTC)}),
        (("--serializable",), {"serializable": True}),
        (("--max-staleness", "1.5s"), {"max_staleness": 1.5}),
        (("--max-staleness", "10 min"), {"max_staleness": 600.0}),
        (("--max-staleness", "5"), {"max_staleness": 5.0}),
        (("--revision", "7", "--max-staleness", "0s"), {"revision": 7, "max_staleness": 0.0}),
    ],
)
@pytest.mark.parametrize("command", [("get", "a1"), ("get", "--prefix", "a"), ("range",), ("range", "--count")])
def test_every_read_passes_its_options_to_the_sdk(
    filled: Runner, client: FakeClient, command: tuple[str, ...], options: tuple[str, ...], given: dict[str, object]
) -> None:
    assert filled(*command, *options).code == 0
    assert client.calls[0][-1] == given


@pytest.mark.parametrize(
    "options",
    [
        ("--revision", "7", "--at", "1m"),
        ("--serializable", "--max-staleness", "1s"),
        ("--revision", "0"),
        ("--revision", str(1 << 64)),
    ],
)
@pytest.mark.parametrize("command", ["get", "range"])
def test_contradictory_or_invalid_options_are_rejected(
    filled: Runner, client: FakeClient, command: str, options: tuple[str, ...]
) -> None:
    assert filled(command, "a1", *options).code == Exit.USAGE
    assert client.calls == []


def test_get_of_a_range_prints_the_same_as_range(filled: Runner) -> None:
    assert filled("get", "--prefix", "a") == filled("range", "--prefix", "a")
    assert filled("get", "a2", "--range-end", "c", "--json") == filled("range", "a2", "c", "--json")
    assert filled("get", "--prefix", "a", "--limit", "1", "--keys-only").out == b"a1\n"


def test_get_counts(filled: Runner) -> None:
    assert filled("get", "--prefix", "a", "--count").out == b"2\n"
    assert filled("get", "a1", "--count").out == b"1\n"
    assert filled("get", "a", "--count").out == b"0\n"


def test_get_of_one_key_may_print_the_key(filled: Runner) -> None:
    assert filled("get", "a1", "--keys-only").out == b"a1\n"
    assert "value" not in json.loads(filled("get", "a1", "--keys-only", "--json").out)
    assert filled("get", "a", "--keys-only") == (Exit.ABSENT, b"", b"")


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("a", "--prefix", "b"),
        ("--range-end", "c"),
        ("a", "--range-end", ""),
        ("a", "--count", "--keys-only"),
        ("a", "--limit", "2"),
        ("--prefix", "a", "--limit", str(1 << 64)),
    ],
)
def test_get_rejects_invalid_arguments(filled: Runner, client: FakeClient, arguments: tuple[str, ...]) -> None:
    assert filled("get", *arguments).code == Exit.USAGE
    assert client.calls == []


def test_a_range_may_be_sorted(filled: Runner, client: FakeClient) -> None:
    filled("range", "--sort-by", "mod", "--descending")
    assert client.calls[0][-1] == {"sort_by": "mod", "descending": True}


def test_compact_prints_the_oldest_readable_revision(ostraka: Runner, client: FakeClient) -> None:
    assert ostraka("compact", "41").out == b"compacted: the oldest revision that can be read is 41\n"
    assert json.loads(ostraka("compact", "42", "--json").out) == {"compact_revision": 42}
    assert client.calls[0] == ("compact", 41)
    for invalid in ("0", str(1 << 64)):
        assert ostraka("compact", invalid).code == Exit.USAGE


def test_a_position_stands_for_the_revisions_of_all_shards(ostraka: Runner, client: FakeClient) -> None:
    text = ostraka("position").out.decode().strip()
    assert json.loads(ostraka("position", "--json").out) == {"position": text, "revisions": [1]}
    assert ostraka("compact", text).out == b"compacted: the history before this position was discarded\n"
    assert json.loads(ostraka("compact", f" {text} ", "--json").out) == {"compact_position": text}
    assert ("compact", Position.parse(text)) in client.calls
    assert ostraka("compact", text[:-2]).code == Exit.USAGE
    assert b"neither a revision number nor a position" in ostraka("compact", "").err
    ostraka("get", "k", "--revision", text)
    assert client.calls[-2][-1] == {"revision": Position.parse(text)}


def test_a_read_of_a_compacted_revision_is_rejected(ostraka: Runner, client: FakeClient) -> None:
    detail = common_pb2.ErrorDetail(reason=common_pb2.COMPACTED, compact_revision=9)
    client.failures.append(errors.Compacted("revision 7 is older than 9", detail=detail))
    outcome = ostraka("get", "k", "--revision", "7")
    assert outcome.code == Exit.REFUSED
    assert b"older than 9" in outcome.err
