"""The output and the errors of `ostraka shards` and `ostraka split`."""

import json
import sys

import pytest

from ostraka.errors import (
    ConnectionLost,
    DeadlineExceeded,
    InvalidRequest,
    NotUpgraded,
    OstrakaError,
    OutcomeUnknown,
)
from ostraka.v1.cluster_pb2 import ReplicaStatus, StatusResponse
from ostraka_cli.common.exits import Exit
from tests.cli.fakes import FakeClient, Runner

BINARY = b"\xff\x00\n\x1b[2J"
LONG = b"k" * 4096


def serve(client: FakeClient, *starts: bytes) -> None:
    """Set up shards 1, 2, ... that start at these keys and are led alternately by n1 and n2."""
    for i in (1, 2):
        client.members_response.members.add(node=f"n{i}", client_address=f"h:740{i}")
        client.statuses[f"h:740{i}"] = StatusResponse()
    for number, (start, end) in enumerate(zip(starts, (*starts[1:], b""), strict=True), 1):
        leader = 2 - number % 2
        client.shards_response.shards.add(
            shard=number, group=number, start=start, end=end, leader_node=f"n{leader}", leader_address=f"h:740{leader}"
        )
        for i in (1, 2):
            client.statuses[f"h:740{i}"].replicas.append(
                ReplicaStatus(
                    shard=number,
                    role="leader" if i == leader else "follower",
                    keys=10 * number + i,
                    bytes=number << 20,
                    writes_per_s=number,
                    reads_per_s=i,
                )
            )


def test_each_shard_has_a_line_with_the_statistics_from_its_leader(ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"", b"m", b"orders/")
    _, *lines = ostraka("shards").out.decode().splitlines()
    assert [line.split() for line in lines] == [
        ["1", "first", "key", "m", "n1", "h:7401", "11", "1.0", "MiB", "1", "3"],
        ["2", "m", "orders/", "n2", "h:7402", "22", "2.0", "MiB", "2", "3"],
        ["3", "orders/", "no", "end", "n1", "h:7401", "31", "3.0", "MiB", "3", "3"],
    ]


@pytest.mark.parametrize(
    ("width", "is_counting", "shown"),
    [(80, True, set()), (80, False, {"HISTORY"}), (100, True, {"ADDRESS", "HISTORY"})],
)
def test_each_shard_takes_one_line_of_a_terminal(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch, width: int, is_counting: bool, shown: set[str]
) -> None:
    serve(client, b"", b"accounts/m")
    client.shards_response.shards[0].leader_address = "127.0.0.1:7401"
    client.statuses["h:7401"].replicas[0].recounting = is_counting
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    lines = ostraka("shards").out.decode().splitlines()
    assert len(lines) == 3 and max(map(len, lines)) <= width
    assert {"ADDRESS", "HISTORY"}.intersection(lines[0].split()) == shown


def test_the_leaders_reasons_for_not_splitting_shards_are_shown_once(ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"", b"m", b"n", b"o")
    for leader, shard, why in ("h:7401", 1, "one reason"), ("h:7402", 2, "another"), ("h:7401", 3, "one reason"):
        client.statuses[leader].replicas[shard - 1].split_waits_for = why
    assert ostraka("shards").err.decode().splitlines() == [
        "Shards 1,3 are not split yet: one reason.",
        "Shard 2 is not split yet: another.",
    ]
    listed = json.loads(ostraka("shards", "--json").out)["shards"]
    assert [each["split_waits_for"] for each in listed] == ["one reason", "another", "one reason", ""]


def test_binary_and_long_keys_are_escaped_and_not_truncated(ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"", LONG, BINARY)
    shown = ostraka("shards").out
    assert b"\x1b" not in shown and shown.count(b"\n") == 4
    assert b"\\xff\\x00\\x0a\\x1b[2J" in shown and LONG in shown
    first, second, third = json.loads(ostraka("shards", "--json").out)["shards"]
    assert (first["start"], first["end"], second["start"]) == ("", LONG.decode(), LONG.decode())
    assert second["end_base64"] == third["start_base64"] == "/wAKG1sySg=="
    assert "start" not in third


def test_a_shard_whose_leader_does_not_respond_is_shown_without_statistics(ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"", b"m")
    del client.statuses["h:7402"]
    outcome = ostraka("shards")
    assert outcome.code == 0
    assert outcome.out.decode().splitlines()[2].split() == ["2", "m", "no", "end", "n2", "h:7402"]
    one, other = json.loads(ostraka("shards", "--json").out)["shards"]
    assert one["keys"] == 11 and "keys" not in other


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidRequest("shard 1 has too few keys to be split in the middle"), Exit.REFUSED),
        (NotUpgraded("a split needs level 7"), Exit.REFUSED),
        (ConnectionLost("connection refused"), Exit.UNAVAILABLE),
        (DeadlineExceeded("no leader"), Exit.UNAVAILABLE),
        (OutcomeUnknown("it may have been done"), Exit.UNKNOWN),
    ],
)
def test_a_failed_split_reports_its_cause_and_its_outcome(
    error: OstrakaError, code: Exit, ostraka: Runner, client: FakeClient
) -> None:
    client.failures.append(error)
    outcome = ostraka("split", "--shard", "1")
    assert (outcome.code, outcome.out) == (code, b"")
    assert str(error).encode() in outcome.err


@pytest.mark.parametrize(
    "arguments", [(), ("k", "--shard", "1"), ("k", "l"), ("--shard", "0"), ("--shard", "-1"), ("--shard", "one")]
)
def test_invalid_split_arguments_send_nothing(arguments: tuple[str, ...], ostraka: Runner, client: FakeClient) -> None:
    outcome = ostraka("split", *arguments)
    assert (outcome.code, outcome.out) == (Exit.USAGE, b"")
    assert b"Usage: ostraka split" in outcome.err
    assert not client.calls


def test_a_binary_key_is_sent_unchanged(ostraka: Runner, client: FakeClient) -> None:
    outcome = ostraka("split", b"\xff\n".decode("utf-8", "surrogateescape"))
    assert outcome == (0, b"shard 2 begins with \\xff\\x0a\n", b"")
    assert ("split", b"\xff\n", None) in client.calls


def test_a_key_that_is_the_number_of_a_shard_needs_a_confirmation(ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"")
    outcome = ostraka("split", "1")
    assert outcome.code == Exit.USAGE and b"--shard 1" in outcome.err and b"--yes" in outcome.err
    assert client.calls == [("shards",), ("close",)]
    assert ostraka("split", "1", "--yes").code == ostraka("split", "2").code == 0


@pytest.mark.parametrize(
    ("keys", "key", "remark"),
    [
        ("", "m", b"Note: shards 1-2 have no keys yet.\n"),
        ("a", "m", b"Note: shard 2 has no keys yet.\n"),
        ("mz", "m", b"Note: shard 1 has no keys yet.\n"),
        ("am", "m", b""),
        ("", "x", b""),
    ],
)
def test_a_split_reports_an_empty_side(keys: str, key: str, remark: bytes, ostraka: Runner, client: FakeClient) -> None:
    serve(client, b"", b"x")
    for each in keys:
        ostraka("put", each, "value")
    outcome = ostraka("split", key)
    assert (outcome.code, outcome.err) == (0, remark)
