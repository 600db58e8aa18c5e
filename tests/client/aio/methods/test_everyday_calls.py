"""Counters, expiry, conditional writes and typed values, against the real state machine."""

import asyncio
import json
import math
from datetime import timedelta
from unittest.mock import patch

import pytest

from ostraka import DeleteResult, Event, KeyValue, PutResult
from ostraka.aio import Client
from ostraka.errors import AnswerLost, Fenced, NotACounter, OutcomeUnknown
from ostraka.txn import Expire, Get, Increment, Put, Range, value
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import contents, over_shards
from tests.simulation.stack.simulator.cluster import run


@virtual_time
async def test_concurrent_increments_return_every_number_once(clock):
    async with over_shards(clock) as client:
        assert sorted(await asyncio.gather(*(client.increment("n") for _ in range(50)))) == list(range(1, 51))
        assert await client.increment("n", -60) == -10
        assert (await client.get("n")).text == "-10"


@virtual_time
async def test_a_failed_increment_changes_nothing_and_does_not_affect_its_batch(clock):
    async with over_shards(clock) as client:
        await client.put_many({"word": "x", "full": str(2**63 - 1)})
        calls = [client.increment(key) for key in ("n", "word", "full", "n")]
        first, word, full, second = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, type(word), type(full), second) == (1, NotACounter, NotACounter, 2)
        with pytest.raises(NotACounter):
            await client.txn(then=[Put("other", "1"), Increment("word")])
        assert await contents(client) == {b"word": b"x", b"full": b"%d" % (2**63 - 1), b"n": b"2"}


@pytest.mark.deep
def test_a_key_expires_as_its_last_write_says():
    async def scenario(cluster):
        client = cluster.client()
        assert await client.ttl("k") is None
        assert not await client.expire("k", 5) and await client.get("k") is None
        await client.increment("k", ttl=timedelta(seconds=10))
        await client.increment("k", ttl=100)
        await client.put("k", "7", keep_ttl=True)
        assert 5 < await client.ttl("k") <= 10
        assert await client.expire("k", None)
        assert await client.ttl("k") == math.inf
        assert await client.expire("k", timedelta(milliseconds=500))
        assert (await client.get("k")).value == b"7"
        await client._core.clock.sleep(3)
        assert await client.get("k") is None

    run(scenario)


@virtual_time
async def test_a_put_reports_the_lease_of_its_key_without_affecting_equality(clock):
    async with over_shards(clock) as client:
        plain = await client.put("a", "1", ttl=60)
        assert plain and plain == PutResult(plain.revision) and plain.lease == (await client.read("a")).lease != 0
        put, expire, rows = Put("b", "1", ttl=60), Expire("missing", 60), Range(limit=1, without_count=True)
        done = await client.txn(then=[put, expire, rows])
        assert done[put].lease == (await client.read("b")).lease != 0
        assert done[expire] is False
        assert (len(done[rows].kvs), done[rows].more, done[rows].count) == (1, True, 0)


@virtual_time
async def test_a_conditional_put_writes_only_if_its_condition_holds(clock):
    async with over_shards(clock) as client:
        assert not await client.put("k", "0", if_value="")
        attempts = await asyncio.gather(*(client.put("k", name, if_absent=True, ttl=60) for name in "abc"))
        assert [each.applied for each in attempts] == [True, False, False]
        assert len(await client.leases()) == 1
        failed = await client.put("k", "x", if_value="b", prev=True)
        assert not failed and failed.prev == await client.get("k") and "applied=False" in repr(failed)
        assert not await client.put("k", "x", if_revision=0)
        assert not await client.put("k", "x", if_value="a", if_revision=failed.prev.mod_revision + 1)
        swapped = await client.put("k", "", if_revision=failed.prev.mod_revision, keep_ttl=True, prev=True)
        assert swapped and swapped.prev.value == b"a" and swapped.lease == attempts[0].lease
        assert await client.put("k", "y", if_value="")
        assert await contents(client) == {b"k": b"y"}


@virtual_time
async def test_a_conditional_delete_deletes_only_if_its_condition_holds(clock):
    async with over_shards(clock) as client:
        revision = (await client.put("k", "a")).revision
        failed = await client.delete("k", if_value="b", prev=True)
        assert failed == DeleteResult(revision, 0, (await client.get("k"),), applied=False) and not failed
        assert not await client.delete("k", if_revision=revision + 1)
        assert (await client.delete("k", if_revision=revision)).deleted == 1
        assert not await client.delete("k")


@virtual_time
async def test_a_lost_response_does_not_claim_that_a_conditional_write_was_applied(clock):
    async with over_shards(clock) as client:
        with (
            patch.object(client._core.batcher, "txn", side_effect=AnswerLost("too large")),
            pytest.raises(OutcomeUnknown),
        ):
            await client.put("k", "v", if_absent=True, prev=True)


@virtual_time
async def test_every_new_write_honours_a_fence_in_another_shard(clock):
    async with over_shards(clock, b"m") as client:
        async with client.lock("z") as lock:
            stale = lock.fence
            assert await client.increment("a", 5, fence=lock) == 5
            assert await client.expire("a", 60, fence=lock)
            assert await client.put("a", "6", if_value="5", fence=lock)
            await client.put_many({"b": "1", "y": "1"}, fence=iter([lock]))
        for call in (
            client.increment("a", fence=stale),
            client.expire("a", 60, fence=stale),
            client.put("a", "7", keep_ttl=True, fence=stale),
            client.delete("a", if_value="6", fence=stale),
            client.put_many({"b": "2", "y": "2"}, fence=stale),
        ):
            with pytest.raises(Fenced):
                await call
        assert await contents(client) == {b"a": b"6", b"b": b"1", b"y": b"1"}


@virtual_time
async def test_contradictory_or_invalid_options_are_rejected_before_anything_is_sent(clock):
    async with over_shards(clock) as client:
        for call, error, says in [
            (client.put("k", "v", if_absent=True, if_value="v"), ValueError, "if_absent cannot"),
            (client.put("k", "v", if_absent=True, if_revision=2), ValueError, "if_absent cannot"),
            (client.put("k", "v", if_revision=0, if_value="v"), ValueError, "a missing key"),
            (client.put("k", "v", if_revision="2"), TypeError, "if_revision must be an int"),
            (client.put("k", "v", keep_ttl=True, ttl=1), ValueError, "keep_ttl or ttl"),
            (client.put("k", "v", keep_ttl=True, lease=7), ValueError, "keep_ttl or lease"),
            (client.put("k", "v", if_absent=True, ttl=1, lease=7), ValueError, "ttl or lease"),
            (client.delete(prefix="k", if_value="v"), ValueError, "apply to one key"),
            (client.increment("k", 1.5), TypeError, "by must be an int"),
            (client.increment("k", 2**63), ValueError, "by must be between"),
            (client.increment("k", ttl=0), ValueError, "ttl must be between"),
            (client.expire("k", timedelta(0)), ValueError, "ttl must be between"),
            (client.get("k", timeout=timedelta(seconds=-1)), ValueError, "timeout must be positive"),
            (client.get_many("keys"), TypeError, "not a single key"),
            (client.put_many(["kv"]), TypeError, "pairs"),
        ]:
            with pytest.raises(error, match=says):
                await call
        assert client._core.caller.is_unused


@pytest.mark.deep
def test_every_duration_can_be_a_timedelta():
    async def scenario(cluster):
        client, second = cluster.client(), timedelta(seconds=1)
        await client.put("k", "v", ttl=60 * second, timeout=5 * second)
        assert (await client.read("k", max_staleness=second)).staleness <= 1
        async with (
            client.lease(5 * second) as lease,
            client.lock("l", 5 * second, blocking_timeout=second),
            client.election("e", timeout=5 * second, blocking_timeout=second),
            client.transaction(timeout=second) as tx,
            client.watch("k", timeout=second) as watch,
            client.cache("k", timeout=second) as cache,
        ):
            assert lease.ttl == 5 and await tx.get("k")
            assert await watch.poll(second / 10) is None
            await cache.sync(second)
        assert 0 < await client.ping(timeout=second) < 1
        assert Client.from_url("ostraka://db1", timeout=2 * second)._core.timeout == 2

    run(scenario)


@virtual_time
async def test_buffers_are_copied(clock):
    async with over_shards(clock) as client:
        buffer = bytearray(b"one")
        async with client.transaction() as tx:
            tx.put(buffer, memoryview(buffer)[::2])
            buffer[:] = b"two"
        put = Put(memoryview(buffer), buffer)
        buffer[:] = b"six"
        await client.txn(then=[put])
        await client.put(memoryview(buffer), buffer)
        assert await contents(client) == {b"one": b"oe", b"two": b"two", b"six": b"six"}
        assert await client.txn([value(buffer) == buffer], then=[Get(buffer)])


@pytest.mark.parametrize("make", [lambda raw: KeyValue(b"k1", raw, 2, 2, 1), lambda raw: Event("put", b"k1", raw, 2)])
def test_values_are_decoded_with_errors_that_name_the_key(make):
    assert make("é".encode()).text == "é"
    assert make('{"a": "é"}'.encode("utf-8-sig")).json() == {"a": "é"}
    with pytest.raises(UnicodeDecodeError, match="key b'k1'"):
        _ = make(b"\xff").text
    with pytest.raises(UnicodeDecodeError, match="key b'k1'"):
        make(b"\xff").json()
    with pytest.raises(json.JSONDecodeError, match="key b'k1' is not valid JSON"):
        make(b"{").json()


def test_the_event_of_a_delete_has_no_json():
    with pytest.raises(ValueError, match="was deleted"):
        Event("delete", b"k", b"", 2).json()


@virtual_time
async def test_objects_describe_their_state(clock):
    async with over_shards(clock) as client:
        async with client.transaction() as tx:
            tx.put("a", "1")
            assert repr(tx) == "<ostraka.aio.Transaction open, reads=0, writes=1>"
        assert "Transaction committed" in repr(tx)
        assert repr(client.range(prefix="a")) == "<ostraka.aio.Scan from b'a' to b'b', not started>"
        assert repr(value("a") != "1") == "value(b'a') != b'1'"
