"""No outcome of a transaction function reaches its caller before the function's reads have been validated.

A write that follows a read stands for a replaced leader here, because a validation cannot distinguish the two.
"""

import asyncio
import signal
import sys
from unittest.mock import AsyncMock, patch

import pytest

from ostraka import Client
from ostraka._aio.methods.own_calls import OwnCalls
from ostraka._aio.transactions.read_set import ReadSet
from ostraka._core.calls.batcher import Batcher
from ostraka._core.calls.reservations import Reserver
from ostraka._util.clock import BootClock
from ostraka.errors import Compacted, DeadlineExceeded, InvalidRequest, NoLeader, OutcomeUnknown, TooLarge
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, over_shards


class Unwind(BaseException):
    """An application's exception for control flow."""


class GreenletTimeout(BaseException):
    __module__ = "gevent.timeout"


READS = {
    "a key": lambda tx: tx.get("a"),
    "an absent key": lambda tx: tx.get("b"),
    "two shards": lambda tx: tx.get_many(["z", "a"]),
    "two shards with an absent key": lambda tx: tx.get_many(["z", "b"]),
    "a range": lambda tx: tx.range("a", "c"),
}


@pytest.fixture(scope="module")
def shared_client():
    with Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as client:
        client.split("m")
        yield client


@pytest.fixture
def client(shared_client):
    shared_client.put_many({"a": "old", "z": "old"})
    shared_client.delete("b")
    return shared_client


def outdated_once(client, end, read=READS["a key"]):
    """Run a function whose first run reads outdated data. It ends with `end(tx, the number of the run)`."""
    runs = []

    def function(tx):
        runs.append(read(tx))
        if len(runs) == 1:
            with tx.outside():
                client.put_many({"a": "new", "b": "new"})
        return end(tx, len(runs))

    return client.transact(function)


def raising(kind):
    def end(tx, run):
        raise kind(run)

    return end


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_result_is_validated(client, read):
    assert outdated_once(client, lambda tx, run: run, read) == 2


@pytest.mark.parametrize("kind", [LookupError, SystemExit, Unwind])
def test_an_exception_is_validated(client, kind):
    with pytest.raises(kind, match="2"):
        outdated_once(client, raising(kind))


@pytest.mark.parametrize("kind", [KeyboardInterrupt, asyncio.CancelledError, GreenletTimeout])
def test_an_interruption_is_not_lost_in_a_retry(client, kind):
    with pytest.raises(kind, match="1"):
        outdated_once(client, raising(kind))


@pytest.mark.parametrize("handler", [lambda number, frame: sys.exit(), lambda *_: sys.exit()])
def test_the_exception_of_a_signal_handler_is_not_lost_in_a_retry(client, handler):
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit):
            outdated_once(client, lambda tx, run: run == 1 and signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("use", [lambda tx, key: tx.get(key), lambda tx, key: tx.put(key, "")], ids=["read", "commit"])
def test_a_rejection_is_raised_only_if_the_reads_were_current(client, use):
    outdated_once(client, lambda tx, run: use(tx, "" if run == 1 else "c"))
    with pytest.raises(InvalidRequest):
        client.transact(lambda tx: (tx.get("a"), use(tx, "")))


def test_a_rejection_that_follows_from_confirmed_reads_of_different_instants_is_not_raised(client):
    def function(tx):
        first = tx.get("a").value
        if first == b"old":
            with tx.outside():
                client.put_many({"a": "new", "z": "new"})
        tx.put("c" if tx.get("z").value == first else "", first)

    with patch.object(ReadSet, "allow_unconfirmed"):
        client.transact(function)
    assert client.get("c").value == b"new"


def test_a_value_that_cannot_be_decoded_is_validated(client):
    outdated = client.get("a")
    client.put("a", "1")
    with patch.object(Batcher, "get_unconfirmed", AsyncMock(return_value=outdated)):
        assert client.typed(int).update("a", lambda old: old) == 1


def test_a_range_that_raises_is_validated(client):
    def function(tx):
        tx.increment("a")
        try:
            return tx.range("a", "b")[0].value
        finally:
            with tx.outside():
                client.put("a", "1", if_value="old")

    assert client.transact(function) == b"2"


@pytest.mark.parametrize("end", [lambda tx, run: run, raising(LookupError)], ids=["result", "exception"])
def test_a_validation_that_fails_replaces_the_outcome(client, end):
    with patch.object(Batcher, "get_at_leader", side_effect=NoLeader("none")), pytest.raises(NoLeader):
        outdated_once(client, end)


def test_an_own_commit_with_an_unknown_outcome_is_neither_trusted_nor_repeated(client):
    def commit(tx, run):
        tx.put("c", "")
        try:
            tx.commit()
        except OutcomeUnknown:
            raise LookupError from None

    with patch.object(Batcher, "txn", side_effect=OutcomeUnknown("lost")) as txn:
        with pytest.raises(OutcomeUnknown):
            outdated_once(client, commit)
        assert txn.call_count == 1
        with pytest.raises(LookupError):
            client.transact(lambda tx: commit(tx, tx.get("a")))


def test_a_single_read_that_the_function_has_validated_is_final(client):
    assert outdated_once(client, lambda tx, run: run, lambda tx: (tx.get("a"), tx.holds())) == 1


@virtual_time
async def test_a_single_read_is_repeated_without_reserving_its_key(clock):
    async with client_of(NodeTransport(clock), clock) as client:
        await client.put("a", "0")

        async def function(tx):
            found = await tx.get("a")
            with tx.outside():
                await client.increment("a")
            return found.value

        with patch.object(Reserver, "reserve", side_effect=AssertionError):
            assert await client.transact(function) == b"1"


@virtual_time
async def test_a_range_that_cannot_be_validated_is_read_again(clock):
    async with over_shards(clock) as client:
        for error in (TooLarge("too many keys"), InvalidRequest("unknown compare")):
            with patch.object(OwnCalls, "txn", side_effect=error):
                assert await client.transact(lambda tx: tx.range()) == []


@virtual_time
async def test_a_function_does_not_see_that_an_outdated_revision_was_compacted(clock):
    async with over_shards(clock) as client:
        read_page = client._page

        async def page(request, timeout):
            if request.unconfirmed:
                raise Compacted("too old")
            return await read_page(request, timeout)

        with patch.object(OwnCalls, "_page", staticmethod(page)):
            assert await client.transact(lambda tx: tx.range()) == []


@virtual_time
async def test_the_timeout_of_a_read_is_raised_without_a_validation(clock):
    async def time_out(batcher, key, timeout):
        await clock.sleep(timeout)
        raise DeadlineExceeded("no response")

    async def function(tx):
        await tx.get("a")
        with patch.object(Batcher, "get_unconfirmed", time_out):
            await tx.get("b")

    async with over_shards(clock) as client:
        with pytest.raises(DeadlineExceeded):
            await client.transact(function)


@virtual_time
async def test_a_read_that_ends_after_the_commit_is_confirmed(clock):
    async def function(tx):
        late = asyncio.create_task(tx.get("a"))
        await clock.sleep(0.1)
        return late

    async with over_shards(clock) as client:
        await client.put("a", "new")
        with patch.object(Batcher, "get_unconfirmed", lambda *_: clock.sleep(1.0)):
            assert (await (await client.transact(function))).value == b"new"
