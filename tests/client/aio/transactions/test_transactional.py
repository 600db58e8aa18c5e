"""The shapes of function that `@client.transactional` and `transact` accept, and those that they reject."""

import asyncio
import inspect
import sys
from contextlib import contextmanager

import pytest

from ostraka import Client, TooLarge, TxnResult
from ostraka.txn import Get, Txn
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.real_node import contents, over_shards


@pytest.fixture
def client():
    with Client("a1:1", _transport=FakeCluster()) as client:
        yield client


def test_the_result_of_a_conditional_transaction_is_true_only_if_it_succeeded():
    assert [bool(TxnResult(1, succeeded, ())) for succeeded in (True, False)] == [True, False]


def test_a_method_receives_the_transaction_after_its_instance_or_class(client):
    class Shop:
        @client.transactional
        def method(self, t, item):
            return self, type(t).__name__, item

        @client.transactional
        def other_name(shop, tx, item):
            return shop, type(tx).__name__, item

        @client.transactional
        def transaction_first(tx, self, item):  # The only way to write a method with earlier releases.
            return self, type(tx).__name__, item

        @classmethod
        @client.transactional
        def of_class(cls, tx, item):
            return cls, type(tx).__name__, item

        @staticmethod
        @client.transactional
        def static(tx, item):
            return None, type(tx).__name__, item

    shop = Shop()
    owners = {"method": shop, "other_name": shop, "transaction_first": shop, "of_class": Shop, "static": None}
    for name, owner in owners.items():
        assert getattr(shop, name)("apple") == getattr(shop, name)(item="apple") == (owner, "Transaction", "apple")
        assert list(inspect.signature(getattr(shop, name)).parameters) == ["item"]


def test_a_generator_is_rejected(client):
    def values(tx):
        yield tx.get("a")

    async def async_values(tx):
        yield await tx.get("a")

    for function in (values, async_values, contextmanager(values)):
        for run in (client.transactional, client.transact):
            with pytest.raises(TypeError, match="cannot be a generator"):
                run(function)


def test_a_lazy_result_cannot_read_new_keys_after_the_commit(client):
    with pytest.raises(RuntimeError, match="do all reads before"):
        list(client.transact(lambda tx: map(tx.get, "ab")))
    assert list(client.transact(lambda tx: (found is None for found in [tx.get("a")]))) == [True]


def test_a_closed_client_does_not_replace_the_exception_of_a_block(client):
    def close_and_fail():
        client.close()
        raise KeyError

    with pytest.raises(KeyError), client.transaction():
        close_and_fail()


def test_a_nested_transaction_is_rejected_and_the_next_one_is_not(client):
    inner = client.transactional(lambda tx: "ran")

    def block(_=None):
        with client.transaction():
            pass

    for nested in (lambda _: inner(), block):
        with pytest.raises(RuntimeError, match="cannot be nested"):
            client.transact(nested)
        with pytest.raises(RuntimeError, match="cannot be nested"), client.transaction() as tx:
            nested(tx)
    assert inner() == client.transact(inner) == "ran"
    with Client("a1:1", _transport=FakeCluster()) as other:
        assert other.transact(lambda _: inner()) == "ran"


@virtual_time
async def test_a_decorated_function_joins_the_transaction_that_it_is_given(clock):
    async with over_shards(clock, b"m") as client:

        @client.transactional
        async def mark(tx, key):
            tx.put(key, "1")

        async def both(tx, error=None):
            await mark(tx, "a")
            await mark(tx, "z")
            if error:
                raise error

        with pytest.raises(KeyError):
            await client.transact(lambda tx: both(tx, KeyError()))
        with pytest.raises(RuntimeError, match="cannot be nested"):
            await client.transact(lambda tx: asyncio.gather(mark("a")))
        assert await contents(client) == {}
        await client.transact(both)
        assert await contents(client) == {b"a": b"1", b"z": b"1"}


@virtual_time
async def test_a_task_that_outlives_a_transaction_can_start_its_own(clock):
    async with over_shards(clock) as client:
        ended = asyncio.Event()

        async def later():
            await ended.wait()
            async with client.transaction() as tx:
                tx.put("a", "1")

        async with client.transaction():
            task = asyncio.create_task(later())
        ended.set()
        await task
        assert await contents(client) == {b"a": b"1"}


@pytest.mark.parametrize(("depth", "width"), [(5000, 1), (30, 2)])
def test_a_transaction_that_cannot_be_encoded_is_too_large(client, depth, width):
    operation = Get("a")
    for _ in range(depth):
        operation = Txn(then=[operation] * width)
    with pytest.raises(TooLarge):
        client.txn(then=[operation])


def test_an_annotation_may_use_a_name_that_is_imported_only_for_type_checkers(client):
    header = "" if sys.version_info >= (3, 14) else "from __future__ import annotations"
    module = {}
    exec(f"{header}\ndef double(tx: Missing, number: int) -> Missing: return 2 * number", module)  # noqa: S102
    double = client.transactional(module["double"])

    assert double(2) == 4
    assert list(inspect.signature(double).parameters) == ["number"]
