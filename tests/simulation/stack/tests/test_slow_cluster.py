"""Every request and every operator's command finishes if everything is ten times slower than usual.

Only the settings that the manual names are raised. A fixed timeout anywhere else shows as a step that never ends.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from ostraka._core.state.base import core_of
from ostraka._transport import TOP
from ostraka.backup._replica_checks import check_shards
from ostraka.v1.access_pb2 import ADMIN, AccessGrant, ChangePolicyRequest
from ostraka.v1.check_pb2 import ComparedReplica
from ostraka.v1.exchange_pb2 import Error
from ostraka.v1.recovery_pb2 import RecoverRequest, RecoverResponse
from ostraka.v1.top_pb2 import TopRequest
from ostraka_server.api.admin.methods import METHODS
from ostraka_server.base.config import Placement
from ostraka_server.routing.gateway.executor import LocalExecutor
from ostraka_server.rules.commands.table import SPECS
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers import backups
from tests.simulation.stack.helpers.access_setup import new_user
from tests.simulation.stack.helpers.applications import (
    hold_a_lease,
    hold_a_lock,
    lead_an_election,
    read_in_every_way,
    run_a_job,
    transfer,
    use_keys,
    watch,
    write_across_shards,
)
from tests.simulation.stack.helpers.rpcs import call
from tests.simulation.stack.scenarios.recovery import RECOVER, RecoveryWatch
from tests.simulation.stack.simulator import cluster as simulated
from tests.simulation.stack.simulator import host as hosts
from tests.simulation.stack.simulator.cluster import LIMITS, PAXOS, Cluster, Scenario, SimulatedClient, run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

ROUND_TRIP_S = 1.2
"""Ten times the longest round trip that the default settings suit. The clients are just as far from every node."""
SYNC_S = 0.05
TIMEOUT_S = 40 * ROUND_TRIP_S
"""The timeout of the clients."""
CHANGE_S = 10 * TIMEOUT_S
SLOW_PAXOS = replace(PAXOS, election_timeout_ms=round(6000 * ROUND_TRIP_S))
SLOW_LIMITS = replace(LIMITS, read_point_wait_ms=round(4000 * ROUND_TRIP_S))

NOT_USED = {
    # `test_a_recovery_finishes` has these.
    *(f"/ostraka.v1.Recovery/{name}" for name in ("Recover", "Inspect", "ReadLog")),
    # These need a large shard, an interrupted restore, the test kit, or nodes that wait to be initialized.
    "/ostraka.v1.Backup/ReadReplicaStorage",
    "/ostraka.v1.Check/ScrubReplica",
    "restore_cancel",
    "restore_reset",
    "age_leases",
    "/ostraka.v1.Cluster/Form",
    "/ostraka.v1.Cluster/Init",
    "/ostraka.v1.Restore/FormWithout",
    # A backup calls this only in a cluster of the previous release.
    "/ostraka.v1.Backup/Record",
    # `ls` sends this, but no shard receives it. The gateway turns it into `cut` commands.
    "snapshot",
    # Whether these are sent depends on the timing, and no call waits for them.
    "close",
    "renew_reservation",
    "release_reservation",
}
"""The commands and the RPCs that `test_everything_finishes` may leave out."""

type Step = Callable[[SimulatedClient], Awaitable[object]]


def run_slowly(scenario: Scenario, *, size: int = 3, replicas: int = 3) -> None:
    async def with_slow_disks(cluster: Cluster) -> None:
        for host in cluster.nodes:
            host.disk.sync_s = SYNC_S
        await scenario(cluster)

    with patch.object(simulated, "FORMED_WITHIN_S", TIMEOUT_S), patch.object(hosts, "INIT_TIMEOUT_S", TIMEOUT_S):
        run(
            with_slow_disks,
            size=size,
            zones=3,
            distance=Distance(ROUND_TRIP_S),
            paxos=SLOW_PAXOS,
            limits=SLOW_LIMITS,
            placement=Placement(replicas=replicas),
            etcd=True,
        )


async def concurrently(cluster: Cluster, *steps: Step) -> None:
    """Run each step in a new client, which knows neither the shards nor their leaders yet."""
    clients = [cluster.client(timeout=TIMEOUT_S) for _ in steps]
    await asyncio.gather(*(client.process.start(step(client)) for client, step in zip(clients, steps, strict=True)))


# Operators


async def inspect(client: SimulatedClient) -> None:
    for report in (client.ping, client.members, client.shards, client.nodes, client.events, client.etcd_status):
        await report()
    top = await core_of(client).call(TOP, TopRequest(), TIMEOUT_S)
    assert not top.missing_nodes


async def check(client: SimulatedClient) -> None:
    findings = {replica.finding for shard in await check_shards(client) for replica in shard.replicas.values()}
    assert findings == {ComparedReplica.CONSISTENT}


async def use_quotas(client: SimulatedClient) -> None:
    await client.set_quota("quota/", 1000)
    await client.quotas()
    await client.remove_quota("quota/")


async def maintain(client: SimulatedClient) -> None:
    await client.finish_upgrade()
    await client.raise_token_floor(1000)
    await client.compact(await client.position())


async def manage_access(cluster: Cluster) -> None:
    changes = new_user("root", [AccessGrant(permission=ADMIN)])
    for host in cluster.nodes:  # Two of them forward the request.
        request = ChangePolicyRequest(changes=changes)
        response = await call(host, "/ostraka.v1.Access/ChangePolicy", request, Credentials(), TIMEOUT_S)
        assert not response.unconfirmed_nodes
        changes = new_user(f"user-{host.name}", [])
    for name in ("WhoAmI", "GetPolicy", "Explain"):
        method = METHODS[f"/ostraka.v1.Access/{name}"]
        request = method.request_type(**{"user": "root", "method": method.path} if name == "Explain" else {})
        assert isinstance(await call(cluster.nodes[0], method.path, request, Credentials()), method.response_type)


async def use_the_etcd_api(cluster: Cluster) -> None:
    requests = {
        "Lease/LeaseGrant": etcd.LeaseGrantRequest(ID=1, TTL=3600),
        "KV/Put": etcd.PutRequest(key=b"key", lease=1),
        "KV/Range": etcd.RangeRequest(key=b"key"),
        "Lease/LeaseTimeToLive": etcd.LeaseTimeToLiveRequest(ID=1, keys=True),
        "Auth/RoleAdd": etcd.AuthName(name="readers"),
        "Maintenance/Alarm": etcd.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"),
    }
    for name, request in requests.items():
        response = await call(cluster.followers[0], f"/etcdserverpb.{name}", request, Credentials(), TIMEOUT_S)
        assert not isinstance(response, Error), name


async def change_the_nodes(cluster: Cluster, client: SimulatedClient) -> None:
    await client.transfer_leader(1, cluster.followers[0].name)
    await client.prefer_leaders("zone1", wait_timeout=CHANGE_S)
    await client.drain_node("n1", wait_timeout=CHANGE_S)
    await client.undrain_node("n1")

    joined = [cluster.join(), cluster.join()]
    await cluster.until(lambda: all(len(host.up.node.roster.applicants) == 2 for host in cluster.admitted), TIMEOUT_S)
    await client.replace_node("n3", joined[0].name, wait_timeout=CHANGE_S)
    await client.configure_placement(paused=True, wait=False)
    await client.add_node(joined[1].name, wait=False)
    await client.move_replica(1, "n2", joined[1].name, wait_timeout=CHANGE_S)
    await client.configure_placement(paused=False, wait=False)
    await client.remove_nodes(joined[1].name, wait_timeout=CHANGE_S)


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of the commands and the paths of the administrative RPCs that the nodes have received."""
    names = set[str]()
    try_execute = LocalExecutor.try_execute

    def record_command(executor, number, call, *arguments, **options):
        names.update(spec.name for spec, _ in ((call.spec, None), *call.requests))
        return try_execute(executor, number, call, *arguments, **options)

    monkeypatch.setattr(LocalExecutor, "try_execute", record_command)
    for path, method in list(METHODS.items()):

        def record_rpc(rpc, method=method):
            names.add(method.path)
            return method.handler(rpc)

        monkeypatch.setitem(METHODS, path, replace(method, handler=record_rpc))
    return names


def test_everything_finishes(used: set[str], tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        operator = cluster.client(timeout=TIMEOUT_S)
        with backups.BackupReader(backups.write_backup(tmp_path / "old")) as old:
            await backups.restore(operator, old, wall=cluster.nodes[0].wall)
        await operator.split("t")

        await concurrently(cluster, use_keys, read_in_every_way, write_across_shards, transfer, transfer, run_a_job)
        await concurrently(cluster, hold_a_lock, hold_a_lock, lead_an_election, hold_a_lease, watch)
        await concurrently(cluster, inspect, check, use_quotas, lambda client: backups.create(client, tmp_path / "new"))
        await asyncio.gather(concurrently(cluster, maintain), manage_access(cluster))
        await operator.enable_etcd("etcd/")
        await use_the_etcd_api(cluster)
        await backups.create_stale(operator, [host.address for host in cluster.nodes], tmp_path / "stale")
        await change_the_nodes(cluster, operator)

    run_slowly(scenario)
    assert sorted({*SPECS, *METHODS} - used - NOT_USED) == []


def test_a_recovery_finishes() -> None:
    async def scenario(cluster: Cluster) -> None:
        *survivors, lost, also_lost = cluster.nodes
        client = cluster.client(*(host.address for host in survivors), timeout=TIMEOUT_S)
        await client.put("key", "")
        await cluster.until(lambda: all(host.up.node.roster.directory.version for host in cluster.nodes), TIMEOUT_S)
        await cluster.sleep(TIMEOUT_S)
        for host in (lost, also_lost):
            cluster.retire(host)
        await cluster.sleep(TIMEOUT_S)

        request = RecoverRequest(lost=[lost.name, also_lost.name])
        request.confirm = (await core_of(client).call(RECOVER, request, TIMEOUT_S)).plan.id
        end = cluster.now + CHANGE_S
        while (await core_of(client).call(RECOVER, request, TIMEOUT_S)).state != RecoverResponse.FINISHED:
            assert cluster.now < end
        assert await client.get("key") is not None

    with patch.object(simulated, "Watch", RecoveryWatch):
        run_slowly(scenario, size=4, replicas=5)
