"""The contended keys in the output of `ostraka txns`."""

import json

import pytest

from ostraka.v1.cluster_pb2 import ContendedKey, Member, ReplicaStatus, Shard, StatusResponse
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture
def nodes(client: FakeClient) -> list[StatusResponse]:
    """The statuses of two nodes, each of which leads one shard."""
    for number in (1, 2):
        address = f"h:740{number}"
        client.members_response.members.append(Member(node=f"n{number}", client_address=address, reachable=True))
        client.shards_response.shards.append(Shard(shard=number))
        client.statuses[address] = StatusResponse(replicas=[ReplicaStatus(group=number, shard=number, role="leader")])
    return [client.statuses["h:7401"], client.statuses["h:7402"]]


def key_rows(out: bytes) -> list[list[str]]:
    return [line.split() for line in out.decode().partition("CONTENDED KEY")[2].splitlines()[1:]]


def test_without_contention_there_is_no_second_table(ostraka: Runner, nodes: list[StatusResponse]) -> None:
    assert b"CONTENDED" not in ostraka("txns").out
    assert json.loads(ostraka("txns", "--json").out) == {"transactions": [], "contended_keys": []}


def test_the_most_contended_keys_of_all_nodes_come_first(ostraka: Runner, nodes: list[StatusResponse]) -> None:
    for number in range(30):
        key = ContendedKey(key=b"k%d" % number, shard=1 + number % 2, conflicts=100 + number, waiters=number)
        nodes[number % 2].contended_keys.append(key)

    listed = ostraka("txns")
    assert (listed.code, listed.err) == (0, b"")
    assert key_rows(listed.out) == [[f"k{n}", str(1 + n % 2), str(100 + n), str(n)] for n in range(29, 9, -1)]
    first, *others = json.loads(ostraka("txns", "--json").out)["contended_keys"]
    assert (first, len(others)) == ({"key": "k29", "shard": 2, "conflicts": 129, "waiters": 29}, 19)


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("köln/口座".encode(), "köln/口座"),
        (b"a\xff\x1b[2J\n", r"a\xff\x1b[2J\x0a"),
        (("a" + "é" * 40).encode(), "a" + "é" * 29 + "..."),
    ],
    ids=["text", "binary", "truncated within a character"],
)
def test_a_key_is_shown_as_one_line(ostraka: Runner, nodes: list[StatusResponse], key: bytes, shown: str) -> None:
    nodes[0].contended_keys.add(key=key, shard=1, conflicts=2)
    assert key_rows(ostraka("txns").out) == [[shown, "1", "2", "0"]]


def test_json_has_the_whole_key(ostraka: Runner, nodes: list[StatusResponse]) -> None:
    nodes[0].contended_keys.add(key=("é" * 40).encode(), conflicts=2)
    nodes[0].contended_keys.add(key=b"\xff\x00", conflicts=1)
    text, binary = json.loads(ostraka("txns", "--json").out)["contended_keys"]
    assert (text["key"], binary["key_base64"]) == ("é" * 40, "/wA=")
