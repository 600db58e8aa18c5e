"""A node that may have missed the change to mode `on` serves its data only to callers whom that mode would allow."""

import pytest

from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN, READ, AccessGrant, AccessMode, PolicyChange
from ostraka.v1.backup_pb2 import (
    DescribeClusterRequest,
    ReadReplicaLeasesRequest,
    ReadReplicaRequest,
    ReadReplicaStorageRequest,
)
from ostraka.v1.cluster_pb2 import StatusRequest, StatusResponse
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Error
from ostraka.v1.kv_pb2 import GetRequest, RangeRequest
from ostraka.v1.recovery_pb2 import ReadLogRequest
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.base.config import Access
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, change, new_user
from tests.simulation.stack.helpers.etcd_rpcs import enable
from tests.simulation.stack.helpers.rpcs import Rpc, call
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

ANONYMOUS, READER = Credentials(), as_user("reader")
USERS = [
    *new_user("root", [AccessGrant(permission=ADMIN)]),
    *new_user("reader", [AccessGrant(permission=READ, start=b"a", end=b"b")]),
]
ACCESS = Access(stale_ms_max=3000)
REQUESTS = {
    "/ostraka.v1.KV/Get": GetRequest(key=b"z", strength=SERIALIZABLE),
    "/ostraka.v1.KV/Range": RangeRequest(key=b"y", range_end=b"zz", strength=SERIALIZABLE),
    "/ostraka.v1.Watch/Watch": WatchRequest(key=b"z"),
    "/ostraka.v1.Backup/DescribeNode": DescribeClusterRequest(),
    "/ostraka.v1.Backup/ReadReplica": ReadReplicaRequest(shard=1),
    "/ostraka.v1.Backup/ReadReplicaStorage": ReadReplicaStorageRequest(shard=1, keys={}),
    "/ostraka.v1.Backup/ReadReplicaLeases": ReadReplicaLeasesRequest(shard=1),
    "/ostraka.v1.Recovery/ReadLog": ReadLogRequest(),
    "/etcdserverpb.KV/Range": etcd.RangeRequest(key=b"z", serializable=True),
}


def is_mode_uncertain(result: object) -> bool:
    return isinstance(result, Error) and "may have been turned on" in result.message


async def reads(host: Host, credentials: Credentials) -> bool:
    result = await call(host, "/ostraka.v1.KV/Get", GetRequest(key=b"a", strength=SERIALIZABLE), credentials)
    return not isinstance(result, Error)


async def restart_alone(cluster: Cluster, host: Host) -> None:
    for each in cluster.alive:
        each.kill()
    host.start()
    await cluster.until_serves(host)


@pytest.mark.deep
@pytest.mark.parametrize("mode", ["ACCESS_OFF", "ACCESS_AUDIT"])
def test_a_node_that_was_down_checks_permissions_until_it_has_contact(mode: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        await change(cluster, *USERS, PolicyChange(set_mode=AccessMode.Value(mode)))
        (host := cluster.nodes[-1]).kill()
        await change(cluster, PolicyChange(set_mode=ACCESS_ON))
        await restart_alone(cluster, host)
        assert host.up.node.access.policy.mode != ACCESS_ON
        for path, request in REQUESTS.items():
            for credentials in (ANONYMOUS, READER):
                assert is_mode_uncertain(result := await call(host, path, request, credentials)), (path, result)
            assert not is_mode_uncertain(await call(host, path, request, ROOT, timeout_s=0.5)), path
        assert await reads(host, READER)
        assert isinstance(await call(host, "/ostraka.v1.Cluster/Status", StatusRequest(), ANONYMOUS), StatusResponse)

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_node_that_is_cut_off_ends_anonymous_watches_after_the_limit_and_serves_again_with_contact() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().put("a", "1")
        await change(cluster, *USERS)
        host = cluster.followers[0]
        watch = Rpc(host, "/ostraka.v1.Watch/Watch", ANONYMOUS).send(WatchRequest(key=b"a"))
        await watch.receive()
        cluster.cut_off([host], 4.0)
        await cluster.sleep(1.5)
        assert await reads(host, ANONYMOUS)
        await cluster.sleep(1.6)
        assert not await reads(host, ANONYMOUS)
        while not isinstance(ended := await watch.receive(), Error):
            pass
        assert is_mode_uncertain(ended)
        await cluster.until(lambda: host.up.node.access.doubt is None, 10.0)
        assert await reads(host, ANONYMOUS)

    run(scenario, access=ACCESS)


@pytest.mark.scaled
@pytest.mark.parametrize("has_admin", [False, True])
def test_a_survivor_in_mode_off_recovers_without_credentials_and_without_an_admin_also_serves(has_admin: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await change(cluster, *(USERS if has_admin else new_user("reader", [AccessGrant(permission=READ)])))
        survivor, *lost = cluster.nodes
        recovery.lose(cluster, *lost)
        await restart_alone(cluster, survivor)
        assert await reads(survivor, ANONYMOUS) != has_admin
        await recovery.recover(cluster, lost)
        await cluster.client(timeout=10).put("a", "1")

    recovery.run(scenario)
