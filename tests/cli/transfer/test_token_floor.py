"""`dump` and `load` carry the token floor, and the SDK raises it in every shard."""

from unittest.mock import AsyncMock

import pytest

from ostraka.errors import PermissionDenied
from ostraka.v1.lock_pb2 import LockInfo
from ostraka_cli.transfer.token_floor import MARGIN
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards

TOKEN = 151_000_000_000_000_007
RECORD = b'{"key":"a","value":"1"}\n'


@pytest.fixture
def dump(tmp_path):
    (tmp_path / "dump").write_bytes(RECORD)
    return tmp_path / "dump"


def floors(client):
    return [call[1] for call in client.calls if call[0] == "raise_token_floor"]


def test_a_dump_carries_the_floor_to_the_load_without_changing_its_records(ostraka, client, dump):
    client.locks_response = [LockInfo(holder={"token": 5}), LockInfo(past=[{"token": TOKEN}])]
    ostraka("put", "a", "1")
    assert ostraka("dump", str(dump)).code == 0
    assert dump.read_bytes() == RECORD
    client.calls.clear()
    loaded = ostraka("load", str(dump))
    assert client.calls[:2] == [("raise_token_floor", TOKEN + MARGIN), ("put", b"a", b"1")]
    assert b"exceed 2^53" in loaded.err


def test_a_dump_without_a_floor_does_not_inherit_that_of_the_dump_that_it_replaces(ostraka, client, dump):
    ostraka("put", "a", "1")
    ostraka("dump", str(dump))
    client.locks = AsyncMock(side_effect=PermissionDenied("the user may not list locks"))
    assert ostraka("dump", str(dump)).code == 0
    assert b"has no token floor" in ostraka("load", str(dump)).err


def test_a_dump_to_a_pipe_prints_the_floor(ostraka, client):
    client.locks_response = [LockInfo(holder={"token": TOKEN})]
    assert b"--token-floor %d\n" % (TOKEN + MARGIN) in ostraka("dump").err


def test_a_dump_of_a_cluster_without_locks_loads_silently(ostraka, client, dump):
    ostraka("put", "a", "1")
    ostraka("dump", str(dump))
    assert (ostraka("load", str(dump)).err, floors(client)) == (b"", [])


def test_a_dump_without_a_floor_loads_with_a_warning(ostraka, client, dump):
    loaded = ostraka("load", str(dump))
    assert (loaded.code, floors(client)) == (0, [])
    assert b"--token-floor" in loaded.err
    assert ostraka("load", "--token-floor", "0", str(dump)).err == b""
    assert ostraka("load", "--token-floor", "legacy", str(dump)).code == 0
    assert floors(client)[0] > 2**53


@pytest.mark.parametrize("text", ["", "-1", "1e9", str(2**63), "9" * 5000])
def test_an_invalid_floor_loads_nothing(ostraka, client, dump, text):
    assert ostraka("load", f"--token-floor={text}", str(dump)).code == 2
    dump.with_name("dump.token-floor").write_text(text)
    assert ostraka("load", str(dump)).code == 2
    assert client.rows == {}


def test_a_denial_fails_the_load_only_if_the_floor_was_requested(ostraka, client, dump):
    dump.with_name("dump.token-floor").write_bytes(b"\xef\xbb\xbf7\r\n")
    client.failures = [PermissionDenied("admin is needed")]
    assert (ostraka("load", "--token-floor=7", str(dump)).code, client.rows) == (4, {})
    client.failures = [PermissionDenied("admin is needed")]
    loaded = ostraka("load", str(dump))
    assert (loaded.code, list(client.rows)) == (0, [b"a"])
    assert b"the token floor 7 was not applied" in loaded.err


@virtual_time
async def test_the_floor_reaches_every_shard_and_later_child_shards(clock):
    async with over_shards(clock, b"g", b"p") as client:
        await client.raise_token_floor(TOKEN)
        await client.split("t")
        for name in "ahqz":
            async with client.lock(name) as lock:
                assert TOKEN < lock.token < TOKEN + 10
