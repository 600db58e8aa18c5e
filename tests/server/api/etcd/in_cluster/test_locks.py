"""etcd's lock and election services on whole nodes."""

import asyncio

import pytest

from ostraka.errors import Status
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.base.config import Placement
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_streams import Port, Stream, enabled
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.helpers.placement import outsiders
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


async def start(cluster: Cluster) -> Port:
    """Return the port of a node without a replica, if there is one, after granting the leases 10 to 13."""
    shard = (await (await enabled(cluster)).etcd_status()).shard
    port = Port(cluster, (outsiders(cluster, shard) or cluster.nodes)[0])
    for lease in range(10, 14):
        await port.call("LeaseGrant", ID=lease, TTL=600)
    return port


async def waiting(port: Port, method: str, lease: int, **fields) -> asyncio.Task:
    task = port.call(method, name=b"n", lease=lease, **fields)
    await port.cluster.sleep(0.5)
    assert not task.done()
    return task


async def keys(port: Port) -> list[bytes]:
    await port.cluster.sleep(0.5)
    return [kv.key for kv in (await port.call("Range", key=b"n/", range_end=b"n0")).kvs]


@pytest.mark.deep
def test_waiters_acquire_in_order_through_a_leader_kill_and_a_compaction():
    async def scenario(cluster: Cluster) -> None:
        port = await start(cluster)
        await port.call("Put", key=b"n/client", lease=10)  # A client that runs the recipe itself holds the lock.
        first, second = await waiting(port, "Lock", 12), await waiting(port, "Lock", 11)
        cluster.leader_of(port.host.up.gateway.shard_of(b"e/n")).kill()
        await cluster.sleep(6.0)
        await port.call("Compact", revision=(await port.call("Put", key=b"other")).header.revision)
        assert not first.done()
        await port.call("LeaseRevoke", ID=10)
        assert (await first).key == (await port.call("Lock", name=b"n", lease=12)).key == b"n/c"
        assert await keys(port) == [b"n/b", b"n/c"]
        assert not second.done()
        await port.call("Unlock", key=b"n/c")
        assert (await second).key == b"n/b"

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_waiter_that_has_lost_its_key_does_not_acquire_or_let_its_successor_acquire():
    async def scenario(cluster: Cluster) -> None:
        port = await start(cluster)
        with pytest.raises(EtcdError, match="requested lease not found") as failure:
            await port.call("Lock", name=b"n", lease=99)
        assert failure.value.code == Status.UNKNOWN
        held = await port.call("Lock", name=b"n")
        lease = await port.call("LeaseTimeToLive", ID=int(held.key.removeprefix(b"n/"), 16))
        assert lease.grantedTTL == 60
        expired, deleted, last = [await waiting(port, "Lock", lease) for lease in (10, 11, 12)]
        await port.call("LeaseRevoke", ID=10)
        with pytest.raises(EtcdError, match="mutex: session is expired"):
            await expired
        await cluster.sleep(0.5)
        assert not deleted.done()
        deletes = [{"request_delete_range": {"key": key}} for key in (held.key, b"n/b")]
        await port.call("Txn", success=deletes)
        with pytest.raises(EtcdError, match="mutex: session is expired"):
            await deleted
        assert (await last).key == b"n/c"

    run(scenario)


@pytest.mark.deep
def test_a_cancelled_call_removes_its_key_but_not_that_of_a_retry_or_a_holder():
    async def cancelled(port: Port, lease: int, after_s: float) -> None:
        task = port.call("Lock", name=b"n", lease=lease)
        await port.cluster.sleep(after_s)
        task.cancel()

    async def scenario(cluster: Cluster) -> None:
        port = await start(cluster)
        await port.call("Lock", name=b"n", lease=10)
        for after_s in (0.0001, 0.002, 0.5):
            await cancelled(port, 10, after_s)
            await cancelled(port, 11, after_s)
            assert await keys(port) == [b"n/a"]
        abandoned, retry = await waiting(port, "Lock", 11), await waiting(port, "Lock", 11)
        abandoned.cancel()
        assert await keys(port) == [b"n/a", b"n/b"]
        await port.call("Unlock", key=b"n/a")
        assert (await retry).key == b"n/b"
        assert not any(host.up.gateway.watches for host in cluster.alive)

    run(scenario)


@pytest.mark.deep
def test_an_observer_sees_each_leader_and_value_once():
    async def scenario(cluster: Cluster) -> None:
        port = await start(cluster)
        with pytest.raises(EtcdError, match="election: no leader"):
            await port.call("Leader", name=b"n")
        observer = Stream(port, "Observe", etcd.LeaderRequest(name=b"n"))
        await cluster.sleep(0.5)
        first = (await port.call("Campaign", name=b"n", lease=11, value=b"1")).leader
        campaign = await waiting(port, "Campaign", 10, value=b"4")
        await port.call("Proclaim", leader=first, value=b"2")
        cluster.leader_of(port.host.up.gateway.shard_of(b"e/n")).kill()
        await cluster.sleep(6.0)
        await port.call("Compact", revision=(await port.call("Proclaim", leader=first, value=b"3")).header.revision)
        kv = (await port.call("Leader", name=b"n")).kv
        assert first == etcd.LeaderKey(name=b"n", key=b"n/b", rev=kv.create_revision, lease=11)
        assert (kv.value, kv.lease) == (b"3", 11)
        await port.call("Resign", leader=first)
        second = await campaign
        assert (second.leader.key, second.leader.rev) == (b"n/a", second.header.revision)
        await waiting(port, "Campaign", 11)
        await port.call("Resign", leader=first)
        for stale in (first, etcd.LeaderKey(key=b"n/x")):
            with pytest.raises(EtcdError, match="election: not leader"):
                await port.call("Proclaim", leader=stale, value=b"stale")
        with pytest.raises(EtcdError, match="field must be provided"):
            await port.call("Resign")
        assert await keys(port) == [b"n/a", b"n/b"]
        assert [each.kv.value for each in observer.responses] == [b"1", b"2", b"3", b"4"]

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_locks_and_observers_need_permissions_on_their_keys():
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        admin, token = await secure(cluster)
        await admin.access.grant("shop", "read,write", prefix="e/n/")
        port = Port(cluster, cluster.nodes[0], token)
        with pytest.raises(EtcdError, match="permission denied"):
            await port.call("Lock", name=b"other")
        await port.call("Campaign", name=b"n")
        observer = Stream(port, "Observe", etcd.LeaderRequest(name=b"n"))
        await observer.until(lambda: observer.responses)
        await admin.access.revoke("shop", "read", prefix="e/n/")
        await observer.until(lambda: observer.error)
        assert observer.error.message == "etcdserver: permission denied"

    run(scenario)
