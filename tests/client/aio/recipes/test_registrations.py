"""Registrations against a simulated cluster."""

import asyncio
from collections import Counter

import pytest
from prometheus_client import CollectorRegistry

from ostraka import ClientClosed, OutcomeUnknown, PermissionDenied, Retryable, TooLarge, prometheus
from ostraka._core.calls.failover import Failover
from tests.client.aio.recipes.recipe_steps import counting_requests, losing_one_response
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

KEY = "shop/api"
TTL = 3.0
HUGE = b"x" * 2_000_000


async def text(client):
    found = await client.get(KEY)
    return found and found.text


async def registered(client, value, key=KEY, ttl=TTL):
    """Register in the client's own process, so that a pause affects the background tasks."""
    return await client.process.start(client.register(key, value, ttl=ttl).__aenter__())


def cut_off(cluster, client, seconds):
    cluster.wires.isolate([client.number], [node.number for node in cluster.nodes], seconds)


async def outage(cluster, seconds):
    for node in cluster.nodes:
        node.kill()
    await cluster.sleep(seconds)
    for node in cluster.nodes:
        node.start()


def loss_counter(client):
    registry = CollectorRegistry()
    prometheus.register(client, registry=registry)
    return lambda: registry.get_sample_value("ostraka_client_leases_lost_total", {"client": "", "kind": "registration"})


@pytest.mark.deep
def test_an_idle_registration_checks_the_node_of_its_watch_once_per_ttl(monkeypatch):
    async def scenario(cluster):
        async with cluster.client().register(KEY, "a", ttl=6):
            queries.clear()
            await cluster.sleep(8)
            assert len(queries) == 1

    queries = []
    query = Failover._query
    monkeypatch.setattr(Failover, "_query", lambda *args: queries.append(query(*args)))
    run(scenario, size=1)


@pytest.mark.deep
def test_a_key_that_survives_an_outage_is_neither_lost_nor_written_again(caplog):
    async def scenario(cluster):
        client = cluster.client()
        losses = loss_counter(client)
        async with client.register(KEY, "a", ttl=TTL) as registration, client.lease(TTL) as lease:
            before = await client.get(KEY)
            await outage(cluster, 3 * TTL)
            assert not registration
            await cluster.sleep(2 * TTL)
            assert (registration.registered, lease.lost, await client.get(KEY)) == (True, True, before)
            assert (losses(), caplog.text.count("'shop/api' was lost")) == (0, 0)
        assert (registration.registered, await text(client)) == (False, None)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("fault", ["pause", "partition", "revoke", "delete", "overwrite"])
def test_a_key_returns_with_its_latest_value_after_each_fault(fault, is_split):
    async def scenario(cluster):
        service, other = cluster.client(), cluster.client()
        losses = loss_counter(service)
        async with await registered(service, "first") as registration:
            for value in "abc":
                if is_split:
                    await other.split(value)
                assert await registration.update(value)
                match fault:
                    case "pause":
                        service.process.pause()
                        cluster.after(2 * TTL + 1, service.process.resume)
                        await cluster.sleep(2 * TTL)
                    case "partition":
                        cut_off(cluster, service, 2 * TTL + 1)
                        await cluster.sleep(2 * TTL)
                    case "revoke":
                        await other.lease(id=registration._held.id).revoke()
                    case "delete":
                        await other.delete(KEY)
                    case "overwrite":
                        await other.put(KEY, "wrong", keep_ttl=True)
                assert await text(other) != value

                await cluster.sleep(3 * TTL)
                returned = await other.get(KEY)
                await cluster.sleep(2 * TTL)
                assert (registration.registered, returned.text, await other.get(KEY)) == (True, value, returned)
        assert await text(other) is None
        assert losses() == (0 if fault == "overwrite" else 3)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_closed_early", [False, True])
@pytest.mark.parametrize("change", ["value", "lease"])
def test_a_changed_value_or_a_removed_lease_is_reported_and_undone(change, is_closed_early, caplog):
    async def scenario(cluster):
        other = cluster.client()
        async with cluster.client().register(KEY, "a", ttl=TTL) as registration:
            await (other.put(KEY, "wrong", keep_ttl=True) if change == "value" else other.expire(KEY, None))
            await cluster.until(lambda: not registration, 0.1)
            assert not registration.taken
            if not is_closed_early:
                await cluster.until(lambda: registration.registered, TTL)
                assert await text(other) == "a"
                assert await other.ttl(KEY) <= TTL
        assert await text(other) is None

    run(scenario, size=1)
    assert caplog.text.count("'shop/api' was changed") == 1


@pytest.mark.deep
@pytest.mark.parametrize("is_replaced", [False, True])
def test_after_a_partition_a_permanent_key_is_reclaimed_only_if_it_has_the_registered_value(is_replaced):
    async def scenario(cluster):
        service = cluster.client()
        other = cluster.client()
        async with service.register(KEY, "a", ttl=TTL) as registration:
            cut_off(cluster, service, 2 * TTL)
            await (other.put(KEY, "b") if is_replaced else other.expire(KEY, None))
            await cluster.sleep(5 * TTL)
            assert (registration.registered, registration.taken) == (not is_replaced, is_replaced)
        assert await text(other) == ("b" if is_replaced else None)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize(("value", "expected"), [("b", "b"), (HUGE, "a")], ids=["valid", "too large"])
def test_an_update_during_an_outage_is_written_later(value, expected):
    async def scenario(cluster):
        client = cluster.client()
        async with client.register(KEY, "a", ttl=TTL) as registration:
            cut_off(cluster, client, 2 * TTL)
            await cluster.sleep(TTL)
            began = cluster.now
            assert not await registration.update(value, timeout=0.5)
            assert cluster.now - began < 0.6
            await cluster.until(lambda: registration.registered, 5 * TTL)
            assert await text(client) == expected

    run(scenario, size=1)


@pytest.mark.deep
def test_lost_concurrent_and_rejected_updates_leave_the_latest_valid_value(caplog):
    async def scenario(cluster):
        client = cluster.client()
        async with client.register(KEY, "a", ttl=600) as registration:
            assert await asyncio.gather(*map(registration.update, "bc")) == [True, True]
            with pytest.raises(TooLarge):
                await registration.update(HUGE)
            await cluster.sleep(2)
            assert await text(client) == "c"

            with losing_one_response("txn", is_applied=False):
                assert not await registration.update("d")
            await cluster.sleep(2)
            assert await text(client) == "d"

    run(scenario, size=1)
    assert "was changed" not in caplog.text


@pytest.mark.deep
def test_only_the_first_write_replaces_another_registration(caplog):
    async def scenario(cluster):
        client = cluster.client()
        oldest, old, new = [await registered(cluster.client(), "same") for _ in range(3)]
        before = await client.get(KEY)
        await cluster.until(lambda: oldest.taken and old.taken, 0.5)
        assert not await old.update("old")
        await oldest.close()
        await outage(cluster, 2 * TTL)
        await cluster.sleep(2 * TTL)
        assert (old.registered, old.taken, new.registered, await client.get(KEY)) == (False, True, True, before)

        await new.close()
        await cluster.until(lambda: old.registered, TTL)
        assert (old.taken, await text(client)) == (False, "old")
        await old.close()

    run(scenario, size=1)
    assert caplog.text.count("'shop/api' was taken over") == 2


def test_a_failed_start_and_a_failed_close_leave_no_key():
    async def scenario(cluster):
        client = cluster.client(timeout=1)
        with losing_one_response("txn"), pytest.raises(OutcomeUnknown):
            await client.register(KEY, "a", ttl=600)
        await cluster.sleep(0.5)
        assert await text(client) is None

        registration = await client.register(KEY, "a", ttl=TTL)
        cut_off(cluster, client, 1.5)
        with pytest.raises((Retryable, OutcomeUnknown)):
            await registration.close()
        await cluster.sleep(3 * TTL)
        assert await text(client) is None

    run(scenario, size=1)


def test_a_registration_cannot_be_used_before_its_start_or_after_its_end():
    async def scenario(cluster):
        client = cluster.client()
        registration = client.register(KEY, "a")
        with pytest.raises(RuntimeError, match="has not started"):
            await registration.update("b")
        await registration.close()
        with pytest.raises(RuntimeError, match="is closed"):
            await registration

        async with client.register(KEY, "a") as registration:
            await client.close()
            with pytest.raises(ClientClosed):
                await registration.update("b")
        assert (registration.registered, await text(cluster.client())) == (False, None)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("permission", ["read", "write"])
def test_a_registration_follows_the_permissions_of_its_user(permission):
    async def scenario(cluster):
        admin, token = await secure(cluster, "read,write")
        client = cluster.client(token=token)
        async with client.register(KEY, "a", ttl=TTL) as registration:
            await admin.access.revoke("shop", permission, prefix="shop/")
            with pytest.raises(PermissionDenied):
                await registration.update("denied")
            with pytest.raises(PermissionDenied):
                await client.register(KEY, "denied")
            if permission == "read":
                await admin.delete(KEY)
            await cluster.sleep(3 * TTL)
            assert (registration.registered, await text(admin)) == (False, None)

            await admin.access.grant("shop", permission, prefix="shop/")
            await cluster.until(lambda: registration.registered, TTL)
            assert await text(admin) == "a"

    run(scenario, size=1)


@pytest.mark.deep
def test_clients_that_return_together_spread_a_few_requests_over_time():
    count = 100

    async def scenario(cluster):
        clients = [cluster.client() for _ in range(count)]
        registrations = await asyncio.gather(*(registered(each, "a", f"s/{each.number}", 10) for each in clients))
        await cluster.client().delete(prefix="s/")
        total = Counter()
        for _ in range(15):
            with counting_requests(*clients) as requests:
                await cluster.sleep(0.1)
            assert requests["grant"] < count / 4
            total += requests
        assert all(registrations)
        assert total["grant"] == total["txn"] == count
        await asyncio.gather(*(each.close() for each in clients))

    run(scenario, size=1)


@pytest.mark.deep
def test_after_an_outage_the_keys_are_repaired_before_most_watches_start():
    count = 50

    async def scenario(cluster):
        clients = [cluster.client() for _ in range(count)]
        registrations = await asyncio.gather(*(registered(each, "a", f"s/{each.number}", 10) for each in clients))
        await outage(cluster, 12)
        with counting_requests(*clients) as requests:
            await cluster.until(lambda: requests["txn"] >= count / 4, 10 / 3)
        assert requests["range"] < requests["txn"] / 2
        await cluster.until(lambda: all(registrations), 10 / 3)  # The longest pause is one renewal interval.
        await asyncio.gather(*(each.close() for each in clients))

    run(scenario, size=1)
