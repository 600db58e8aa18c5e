"""etcd's KV and Lease services on whole nodes, through a node without a replica and through the loss of leaders."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka_server.api.etcd.errors import EtcdError, Known
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.leases import LeaseService
from ostraka_server.node.etcd_ports import etcd_api
from ostraka_server.wire import etcd_pb2 as etcd
from tests.server.api.etcd.lone_services import ALL, error_of, lease_ids
from tests.simulation.stack.helpers.placement import outsiders, sharded
from tests.simulation.stack.scenarios.scale_out import THREE
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

CALLERS = 4


class Endpoint:
    """Runs RPCs in the process of one node."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.keyspace: Keyspace = host.process.call(etcd_api, host.up.node).keyspace
        self.kv, self.leases = KvService(self.keyspace), LeaseService(self.keyspace)

    async def call(self, method: Callable[[Any, EtcdRpc], Awaitable[Any]], request: Any, **options: Any) -> Any:
        return await self._host.process.start(method(request, EtcdRpc(self.keyspace.clock.now() + 5, **options)))

    async def renew(self, lease: int, rpc: EtcdRpc) -> list[int]:
        return [each.TTL async for each in self.leases.keep_alive(lease_ids([lease]), rpc)]


@pytest.mark.deep
def test_writes_are_applied_at_most_once_and_leases_survive_while_the_leader_is_killed() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        shard = (await client.enable_etcd("etcd/")).shard
        endpoint = Endpoint(host := outsiders(cluster, shard)[0])
        await cluster.until(lambda: host.up.node.etcd_prefix is not None, 5)
        assert shard not in host.up.replicas.groups
        lease = (await endpoint.call(endpoint.leases.grant, etcd.LeaseGrantRequest(TTL=3))).ID
        await endpoint.call(endpoint.kv.put, etcd.PutRequest(key=b"leased", lease=lease))
        acknowledged, failed, until = dict[bytes, etcd.ResponseHeader](), dict[bytes, Status](), cluster.now + 4

        async def write(caller: int) -> None:
            while cluster.now < until:
                put = etcd.PutRequest(key=b"%d at %f" % (caller, cluster.now))
                txn = etcd.TxnRequest(success=[{"request_put": put}])
                method, request = (endpoint.kv.txn, txn) if caller % 2 else (endpoint.kv.put, put)
                try:
                    acknowledged[put.key] = (await endpoint.call(method, request)).header
                except EtcdError as error:
                    failed[put.key] = error.code
                if leader.life is None:  # Until then, writes are always in flight.
                    await cluster.sleep(0.5)

        async def keep_alive() -> None:
            while cluster.now < until:
                assert await endpoint.call(endpoint.renew, lease) == [3]
                await endpoint.call(endpoint.kv.range, etcd.RangeRequest(key=b"leased"))
                await cluster.sleep(0.5)

        async def kill_the_leader() -> None:
            while len(acknowledged) < CALLERS or leader.up.gateway.in_flight < 2:
                await cluster.sleep(0.0001)
            leader.kill()

        leader = cluster.leader_of(shard)
        await asyncio.gather(kill_the_leader(), keep_alive(), *map(write, range(CALLERS)))
        found = {each.key: each for each in (await endpoint.call(endpoint.kv.range, etcd.RangeRequest(**ALL))).kvs}
        assert found.pop(b"leased").lease == lease
        assert set(failed.values()) == {Status.UNAVAILABLE} and len(failed) <= CALLERS
        assert found.keys() <= acknowledged.keys() | failed.keys()
        assert all(each.version == 1 for each in found.values())
        assert all(found[key].mod_revision == header.revision for key, header in acknowledged.items())
        terms = [header.raft_term for header in sorted(acknowledged.values(), key=lambda header: header.revision)]
        assert terms == sorted(terms) and terms[0] < terms[-1]
        await cluster.sleep(4)
        assert await endpoint.call(endpoint.renew, lease) == [0]
        assert not (await endpoint.call(endpoint.kv.range, etcd.RangeRequest(key=b"leased", serializable=True))).kvs

    run(scenario, size=4, placement=THREE)


@pytest.mark.deep
def test_without_a_quorum_only_serializable_reads_succeed_and_hasleader_fails_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().enable_etcd("")
        endpoint = Endpoint(host := cluster.must_lead)
        await cluster.until(lambda: host.up.node.etcd_prefix is not None, 5)
        lease = (await endpoint.call(endpoint.leases.grant, etcd.LeaseGrantRequest(TTL=3))).ID
        await endpoint.call(endpoint.kv.put, etcd.PutRequest(key=b"k"))
        for follower in cluster.followers:
            follower.kill()
        await cluster.until(lambda: not endpoint.keyspace.has_leader, 10)
        began = cluster.now
        error = await error_of(endpoint.call(endpoint.kv.put, etcd.PutRequest(key=b"k"), requires_leader=True))
        assert error.message == Known.NO_LEADER.message
        assert (await endpoint.call(endpoint.kv.range, etcd.RangeRequest(key=b"k", serializable=True))).count == 1
        assert cluster.now < began + 0.1
        for call in (
            endpoint.call(endpoint.kv.range, etcd.RangeRequest(key=b"k")),
            endpoint.call(endpoint.renew, lease),
            endpoint.call(endpoint.leases.time_to_live, etcd.LeaseTimeToLiveRequest(ID=lease)),
        ):
            assert (await error_of(call)).code == Status.UNAVAILABLE

    run(scenario)
