"""The encoding of keys, ranges and read options in requests, and the decoding of responses."""

from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka import errors
from ostraka._core.calls.scan import PAGE_KEYS
from ostraka._protocol.codec import ReadOptions, as_bytes, key_or_range, key_range
from ostraka._protocol.key_ranges import END_OF_KEYS, next_key, prefix_end
from ostraka.aio import Client
from ostraka.v1 import common_pb2 as pb
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing

NOON = datetime(2024, 3, 1, 12, tzinfo=UTC)

keys = st.binary(min_size=1, max_size=6)


@pytest.mark.parametrize(
    ("prefix", "end"),
    [
        (b"a", b"b"),
        (b"a\xff", b"b"),
        (b"a\xff\xff", b"b"),
        (b"ab\xfe", b"ab\xff"),
        (b"a\xffb", b"a\xffc"),
        (b"\xff", END_OF_KEYS),
        (b"\xff\xff", END_OF_KEYS),
        (b"", END_OF_KEYS),
    ],
)
def test_prefix_end_carries_and_truncates(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


@given(st.lists(st.sampled_from(b"\x00a\xfe\xff"), max_size=3).map(bytes), keys)
def test_a_prefix_range_holds_exactly_the_keys_with_the_prefix(prefix: bytes, key: bytes) -> None:
    first, end = key_range(None, None, prefix)
    assert (first <= key and (end == END_OF_KEYS or key < end)) == key.startswith(prefix)


def test_a_range_without_start_or_end_is_unbounded() -> None:
    assert key_range(None, None, None) == (b"\0", b"\0")
    assert key_range("b", None, None) == (b"b", b"\0")
    assert key_range(None, "c", None) == (b"\0", b"c")
    assert key_range(b"", b"", None) == (b"\0", b"\0")  # Shard bounds use this notation.


def test_a_prefix_combined_with_a_start_or_end_is_rejected() -> None:
    with pytest.raises(ValueError, match="not both"):
        key_range("a", None, "b")


@pytest.mark.parametrize("end", ["", b""])
def test_an_empty_end_is_rejected_for_deletes_and_compares(end: bytes | str) -> None:
    """An unset variable must not select every key from the start onward."""
    with pytest.raises(ValueError, match="end is empty"):
        key_or_range("a", end, None)


def test_text_is_encoded_as_utf8_and_other_types_are_rejected() -> None:
    assert as_bytes("ö") == b"\xc3\xb6"
    assert as_bytes(b"\xff") == b"\xff"
    with pytest.raises(TypeError, match="bytes or str, not int"):
        as_bytes(3)  # type: ignore[arg-type]


@given(keys, keys)
def test_nothing_sorts_between_a_key_and_the_one_after(key: bytes, other: bytes) -> None:
    assert not key < other < next_key(key)


# Options of reads

ENCODED_OPTIONS: list[tuple[dict[str, Any], dict[str, Any]]] = [
    ({}, {}),
    ({"revision": 7}, {"revision": 7}),
    ({"at": NOON}, {"at_unix_ms": 1709294400000}),
    ({"at": datetime(2024, 3, 1, 12, 0, 0, 1999, tzinfo=UTC)}, {"at_unix_ms": 1709294400001}),
    ({"at": datetime(1970, 1, 1, tzinfo=UTC)}, {"at_unix_ms": 1}),  # 0 would mean the present.
    ({"at": datetime.min}, {"at_unix_ms": 1}),
    ({"serializable": True}, {"strength": pb.SERIALIZABLE}),
    ({"max_staleness": 0}, {"strength": pb.BOUNDED}),
    ({"max_staleness": 1.5}, {"strength": pb.BOUNDED, "max_staleness_ms": 1500}),
    ({"max_staleness": 1e9}, {"strength": pb.BOUNDED, "max_staleness_ms": 2**32 - 1}),
    ({"min_revision": 9, "serializable": True}, {"strength": pb.SERIALIZABLE, "min_revision": 9}),
]


@virtual_time
async def test_every_read_method_encodes_its_options(clock: VirtualClock) -> None:
    for options, request_fields in ENCODED_OPTIONS:
        cluster = FakeCluster(1)
        async with client_of(cluster, clock) as client:
            await client.get("k", **options)
            await client.read("k", **options)
            await client.count(start="k", **options)
            _ = [kv async for kv in client.range(start="k", **options)]
        get, read, count, scan = cluster.commands
        assert get.get == read.get == kv_pb2.GetRequest(key=b"k", **request_fields)
        end = b"\0"
        request_fields = {**request_fields, "takes_ahead": "revision" not in request_fields}
        assert count.range == kv_pb2.RangeRequest(key=b"k", range_end=end, count_only=True, **request_fields)
        page = kv_pb2.RangeRequest(key=b"k", range_end=end, limit=PAGE_KEYS, without_count=True, **request_fields)
        assert scan.range == page


INVALID_OPTIONS: list[tuple[dict[str, Any], str]] = [
    ({"revision": 7, "at": NOON}, "revision= or at="),
    ({"serializable": True, "max_staleness": 1.0}, "serializable= or max_staleness="),
    ({"revision": 0}, "revision must be between 1 and"),
    ({"min_revision": -1}, "min_revision must be .*; got -1"),
    ({"max_staleness": -1.0}, "max_staleness must be .*; got -1.0"),
    ({"max_staleness": float("nan")}, "max_staleness must be .*; got nan"),
]


@virtual_time
async def test_invalid_read_options_are_rejected_locally(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        for options, message in INVALID_OPTIONS:
            for read in (partial(client.get, "k"), partial(client.read, "k"), client.count):
                with pytest.raises(ValueError, match=message):
                    await read(**options)
            with pytest.raises(ValueError, match=message):
                client.range(start="k", **options)
        with pytest.raises(ValueError, match=r"revision bound must be .*; got 0"):
            client.range(mod_revisions=(0, None))
        with pytest.raises(ValueError, match="page_size must be 1 or more; got 0"):
            client.range(page_size=0)
        with pytest.raises(ValueError, match=r"sort_by must be one of .*; got 'size'"):
            client.range(sort_by="size")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="at must be a datetime, not float"):
            await client.get("k", at=1709294400.0)  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="revision must be between 1 and"):
            await client.compact(0)
    assert cluster.commands == []


@virtual_time
async def test_a_read_reports_its_revisions_and_staleness(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    header = pb.ResponseHeader(shard=1, node="n1", revision=9)
    response = kv_pb2.GetResponse(header=header, read_revision=7, staleness_ms=250)
    cluster.nodes[0].behaviour = lambda call: Reply(get=response)
    async with client_of(cluster, clock) as client:
        found = await client.read("k", revision=7, max_staleness=1.0)
        assert (found.kv, found.revision, found.read_revision, found.staleness) == (None, 9, 7, 0.25)
        assert (await client.read("k")).staleness is None


@virtual_time
async def test_bounded_reads_go_to_any_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        await turns()  # The client fetches the members and the layout.
        for _ in range(3):
            await client.get("k", max_staleness=1.0)
        assert all(node.calls for node in cluster.nodes)


@virtual_time
async def test_bounded_reads_avoid_a_node_without_a_leader(clock: VirtualClock) -> None:
    for weight in (1, 100):
        cluster = FakeCluster()
        cut_off = cluster.nodes[2]
        first, balancer = cluster.nodes[0].address, {cut_off.address: weight}
        async with Client(first, balancer=balancer, _transport=cluster, _clock=clock) as client:
            await client.put("k", "v")
            await turns()  # The client fetches the members and the layout.
            cut_off.behaviour = failing(errors.Status.UNAVAILABLE, pb.NO_LEADER)
            began = clock.now()
            for _ in range(20):
                assert await client.get("k", max_staleness=1.0) is not None
            assert len(cut_off.calls) == 1, "the node must not be retried soon"
            assert clock.now() - began < 0.1


@virtual_time
async def test_a_compaction_is_a_write(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.nodes[0].behaviour = lambda call: Reply(compact=kv_pb2.CompactResponse(header=pb.ResponseHeader(node="n1")))
    async with client_of(cluster, clock) as client:
        await client.compact(7)
    (command,) = cluster.commands
    assert command.compact == kv_pb2.CompactRequest(revision=7)


def test_a_future_time_is_rejected_unless_it_is_within_clock_skew() -> None:
    now = datetime.now(UTC)
    ReadOptions(at=now + timedelta(seconds=30))
    for at in (now + timedelta(minutes=2), datetime.now() + timedelta(hours=1)):
        with pytest.raises(ValueError, match=r"which is in the future\. A naive datetime is read as local time"):
            ReadOptions(at=at)
