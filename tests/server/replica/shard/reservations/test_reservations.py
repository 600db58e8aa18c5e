"""Reservations on several nodes: with outages, slow links, forwarded calls, access control and the gRPC service."""

import asyncio
from contextlib import suppress

import pytest

from ostraka.errors import Aborted, OstrakaError, PermissionDenied
from ostraka.v1.access_pb2 import MONITOR, READ, WRITE, AccessGrant
from ostraka.v1.cluster_pb2 import StatusRequest
from ostraka.v1.common_pb2 import DEADLINE, INVALID, RESERVED
from ostraka.v1.kv_pb2 import TxnRequest
from ostraka.v1.reservation_pb2 import ReservationRequest, ReservedKey, ReserveRequest
from ostraka_server.base.config import Placement
from tests.simulation.network import Conditions
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, new_user, token_of, turn_on
from tests.simulation.stack.helpers.rpcs import Rpc, call
from tests.simulation.stack.injectors.leaderless import without_a_leader
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

RESERVE, RENEW, RELEASE = (f"/ostraka.v1.Reservations/{name}" for name in ("Reserve", "Renew", "Release"))
TXN, STATUS = "/ostraka.v1.KV/Txn", "/ostraka.v1.Cluster/Status"
ANYBODY = Credentials()
SECOND_SHARD = 2


async def two_shards(cluster):
    """Put the keys "a" and "z" in different shards, and return a client that knows the layout."""
    await cluster.client().split("m")
    # A change of leader ends reservations, so the leaders must have been balanced.
    await cluster.until(lambda: len({cluster.leader_of(number) for number in (1, SECOND_SHARD)} - {None}) == 2, 60)
    client = cluster.client()
    await client.put_many({"a": "0", "z": "0"})
    return client


def incrementing(cluster, *keys, work_s=0.01):
    async def function(tx):
        found = await tx.get_many(keys, for_update=True)
        await cluster.sleep(work_s)
        for each in found:
            tx.put(each.key, str(int(each.value) + 1))

    return function


def places(cluster):
    groups = (group for number in cluster.group_numbers for group in cluster.groups(number))
    return sum(len(group.reservations.queues.places) for group in groups)


def keys_of(*keys):
    return [ReservedKey(key=key) for key in keys]


async def reserves_both(tx):
    await tx.get_many(["a", "z"], for_update=True)


async def reserves_in_turn(tx):
    await tx.get("a", for_update=True)
    await tx.get("z", for_update=True)


async def reads_the_other(tx):
    await tx.get("a", for_update=True)
    await tx.get("z")


async def writes_the_other(tx):
    await tx.get("a", for_update=True)
    tx.put("a", "0")
    tx.put("z", "0")


@pytest.mark.scaled
@pytest.mark.parametrize("function", [reserves_both, reserves_in_turn, reads_the_other, writes_the_other])
def test_transactions_that_need_a_shard_that_is_down_do_not_keep_healthy_keys_reserved(function):
    async def scenario(cluster):
        client, stuck = await two_shards(cluster), cluster.client()
        await stuck.put("z", "0")

        async def keep_trying():
            while True:
                with suppress(OstrakaError):
                    await stuck.transact(function, timeout=10)

        with without_a_leader(SECOND_SHARD):
            await cluster.sleep(3.0)
            callers = [asyncio.create_task(keep_trying()) for _ in range(8)]
            await cluster.sleep(0.1)
            began = cluster.now
            for _ in range(5):
                await client.transact(incrementing(cluster, "a"))
            assert cluster.now - began < 2.0
            for caller in callers:
                caller.cancel()

    run(scenario)


@pytest.mark.deep
def test_a_queue_of_cross_shard_transactions_gives_way_when_their_other_shard_fails():
    async def scenario(cluster):
        client, stuck = await two_shards(cluster), cluster.client()
        await stuck.put("z", "0")
        transfer = incrementing(cluster, "a", "z", work_s=0.2)
        callers = [asyncio.create_task(stuck.transact(transfer, timeout=30)) for _ in range(20)]
        await cluster.sleep(0.3)

        with without_a_leader(SECOND_SHARD):
            await cluster.sleep(2.0)
            began = cluster.now
            await client.transact(incrementing(cluster, "a"))
            assert cluster.now - began < 2.0
        await asyncio.gather(*callers)
        assert [each.value for each in await client.get_many(["a", "z"])] == [b"21", b"20"]

    run(scenario)


@pytest.mark.deep
def test_requests_for_a_shard_whose_nodes_have_crashed_do_not_keep_healthy_keys_reserved():
    async def scenario(cluster):
        client, stuck = await two_shards(cluster), cluster.client()

        def only_in_the_second():
            return [host for host in cluster.voters(SECOND_SHARD) if host not in cluster.voters(1)]

        await cluster.until(lambda: len(only_in_the_second()) >= 2, 120)
        await cluster.sleep(3.0)
        for host in only_in_the_second()[:2]:
            host.kill()
        await cluster.sleep(6.0)
        await asyncio.gather(client.put("a", "0"), stuck.put("a", "0"))

        callers = []
        for _ in range(20):  # Their waits for a leader end at different times.
            callers.append(asyncio.create_task(stuck.transact(reserves_both, timeout=8)))
            await cluster.sleep(0.1)
        began = cluster.now
        for _ in range(5):
            await client.transact(incrementing(cluster, "a"))
        assert cluster.now - began < 0.5
        assert all(isinstance(each, OstrakaError) for each in await asyncio.gather(*callers, return_exceptions=True))

    run(scenario, size=5, placement=Placement(replicas=3))


@pytest.mark.deep
def test_with_slow_links_callers_take_turns_and_an_aborted_one_names_its_key():
    async def scenario(cluster):
        client, other = await two_shards(cluster), cluster.client()
        await other.put_many({"a": "0", "z": "0"})
        cluster.wires.lines.conditions = Conditions(delay_s=(0.06, 0.061))

        transfer = incrementing(cluster, "a", "z")
        await asyncio.gather(*(each.transact(transfer, timeout=20) for each in (client, other) * 3))
        assert (await client.get("z")).value == b"6"

        holder = asyncio.create_task(other.transact(incrementing(cluster, "z", work_s=6), timeout=20))
        await cluster.sleep(1.0)
        with pytest.raises(Aborted) as aborted:
            await client.transact(transfer)
        assert aborted.value.key == b"z"
        await holder
        assert not any(group.stats.contention.expired for number in (1, 2) for group in cluster.groups(number))

    run(scenario)


@pytest.mark.deep
def test_forwarded_requests_wait_at_the_leader_and_continue_at_the_next_one():
    async def scenario(cluster):
        await cluster.client().put("a", "0")
        clients = [cluster.client_through(host) for host in cluster.followers]
        runs = 0

        async def counted(tx):
            nonlocal runs
            runs += 1
            await incrementing(cluster, "a", work_s=0.05)(tx)

        await asyncio.gather(*(each.transact(counted) for each in clients * 5))
        assert runs == 10

        everyone = asyncio.gather(*(each.transact(counted, timeout=10) for each in clients * 5))
        await cluster.sleep(0.2)
        cluster.must_lead.kill()
        await everyone
        assert (await clients[0].get("a")).value == b"20"
        assert runs <= 22

    run(scenario)


@pytest.mark.deep
def test_a_client_of_the_grpc_service_reserves_commits_renews_and_releases():
    def commit(reservation):
        return TxnRequest(then=[{"put": {"key": key, "value": b"1"}} for key in (b"a", b"z")], reservation=reservation)

    async def scenario(cluster):
        await two_shards(cluster)
        host, keys = cluster.followers[0], keys_of(b"z", b"a")
        first = await call(host, RESERVE, ReserveRequest(keys=keys), ANYBODY)
        assert first.granted and first.reservation
        assert [(kv.key, kv.value) for kv in first.kvs] == [(b"a", b"0"), (b"z", b"0")]

        held = ReservationRequest(reservation=first.reservation, keys=keys)
        waiting = Rpc(host, RESERVE, ANYBODY, 5.0).send(ReserveRequest(reservation=7, keys=keys))
        for _ in range(3):
            await cluster.sleep(0.5)
            assert (await call(host, RENEW, held, ANYBODY)).existed
        assert not waiting.has_ended
        late = await call(host, RESERVE, ReserveRequest(keys=keys), ANYBODY, timeout_s=0.3)
        assert (late.detail.reason, late.detail.key) == (DEADLINE, b"a")
        assert (await call(host, TXN, commit(0), ANYBODY)).detail.reason == RESERVED

        assert (await call(host, TXN, commit(first.reservation), ANYBODY)).succeeded
        assert [kv.value for kv in (await waiting.receive()).kvs] == [b"1", b"1"]
        assert not (await call(host, RENEW, held, ANYBODY)).existed
        assert (await call(host, RELEASE, ReservationRequest(reservation=7, keys=keys), ANYBODY)).existed
        assert not places(cluster)
        assert (await call(host, RESERVE, ReserveRequest(), ANYBODY)).detail.reason == INVALID

    run(scenario)


@pytest.mark.deep
def test_an_expiry_ends_the_waiting_reservations_of_its_client_on_other_nodes():
    async def scenario(cluster):
        client = await two_shards(cluster)
        host = cluster.followers[0]
        holder = asyncio.create_task(client.transact(incrementing(cluster, "z", work_s=0.9)))
        await cluster.sleep(0.05)

        # A frozen client holds "a". It would be granted "z" just before that reservation expires.
        began = cluster.now
        await call(host, RESERVE, ReserveRequest(client=9, keys=keys_of(b"a")), ANYBODY)
        Rpc(host, RESERVE, ANYBODY, 5.0).send(ReserveRequest(client=9, keys=keys_of(b"z")))
        await cluster.sleep(0.05)
        await asyncio.gather(holder, client.transact(incrementing(cluster, "a", "z")))
        assert 1.0 < cluster.now - began < 1.2

    run(scenario)


@pytest.mark.deep
def test_a_cancelled_request_releases_the_shards_that_it_has_reserved():
    async def scenario(cluster):
        await two_shards(cluster)
        host = cluster.followers[0]
        await call(host, RESERVE, ReserveRequest(keys=keys_of(b"z")), ANYBODY)
        waiting = Rpc(host, RESERVE, ANYBODY, 5.0).send(ReserveRequest(keys=keys_of(b"a", b"z")))
        await cluster.until(lambda: places(cluster) == 3, 0.3)
        waiting.cancel()
        await cluster.until(lambda: places(cluster) == 1, 0.2)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_request_that_is_cancelled_before_its_read_index_gives_up_its_place(is_forwarded):
    async def scenario(cluster):
        await cluster.client().put("a", "0")
        host = cluster.followers[0] if is_forwarded else cluster.must_lead
        waiting = Rpc(host, RESERVE, ANYBODY, 5.0).send(ReserveRequest(keys=keys_of(b"a")))
        await cluster.until(lambda: places(cluster) == 1, 0.3)
        waiting.cancel()
        await cluster.until(lambda: places(cluster) == 0, 0.2)

    run(scenario, distance=Distance(0.12))


@pytest.mark.deep
def test_a_user_who_may_only_read_a_key_retries_without_delaying_its_writers(monkeypatch):
    async def scenario(cluster):
        grants = [
            AccessGrant(permission=READ, start=b"price", end=b"q"),
            AccessGrant(permission=WRITE, start=b"order", end=b"p"),
        ]
        await turn_on(cluster, *new_user("shop", grants))
        admin, shop = cluster.client(), cluster.client(token=token_of("shop"))
        await admin.put("price", "0")
        denials, durations = [], []
        monkeypatch.setattr(type(cluster.nodes[0].up.node.audit), "denied", lambda _, *what, **__: denials.append(what))

        async def raise_price():
            began = cluster.now
            await admin.transact(incrementing(cluster, "price"))
            durations.append(cluster.now - began)

        async def order(tx):
            tx.put("order", (await tx.get("price")).value)
            if len(durations) < 3:
                held = [
                    list(each.held) for each in cluster.leader.up.replicas.groups[1].reservations.queues.places.values()
                ]
                assert held == ([[b"order"]] if durations else [])
                await admin.process.start(raise_price())

        await shop.transact(order)
        assert ((await admin.get("order")).value, denials) == (b"3", [])
        assert max(durations) < 0.2

        with pytest.raises(PermissionDenied):
            await shop.transact(lambda tx: tx.get("price", for_update=True))
        assert denials and not places(cluster)

    run(scenario)


@pytest.mark.deep
def test_only_an_admin_sees_the_contended_keys():
    async def scenario(cluster):
        await turn_on(cluster, *new_user("monitor", [AccessGrant(permission=MONITOR)]))
        admin = cluster.client()
        await admin.put("secret", "0")
        await asyncio.gather(*(admin.transact(incrementing(cluster, "secret")) for _ in range(3)))

        as_admin = await call(cluster.leader, STATUS, StatusRequest(samples=True), ROOT)
        as_monitor = await call(cluster.leader, STATUS, StatusRequest(samples=True), as_user("monitor"))
        assert [(each.key, each.conflicts) for each in as_admin.contended_keys] == [(b"secret", 2)]
        assert as_monitor.replicas and b"secret" not in as_monitor.SerializeToString()

    run(scenario)
