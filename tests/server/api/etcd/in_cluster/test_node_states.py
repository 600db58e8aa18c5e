"""The errors and the member list of etcd's API while nodes start, join, lag, stop and are removed."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.etcd.changes import LEADERLESS_S
from ostraka_server.api.etcd.errors import Known
from ostraka_server.base.config import Address, Placement
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_rpcs import ANONYMOUS, PREFIX, enable, etcd_call, is_error
from tests.simulation.stack.helpers.membership import pending, replace_node
from tests.simulation.stack.helpers.placement import outsiders, sharded
from tests.simulation.stack.helpers.rpcs import Rpc
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

GET, PUT = etcd.RangeRequest(key=b"k"), etcd.PutRequest(key=b"k")
RESEND = "there is no connection available"
"""The Go client sends a write again after this message."""


class GoRpc(Rpc):
    """An RPC with the metadata that kube-apiserver's client sends. It starts when the first request is sent."""

    def __init__(self, host: Host, name: str) -> None:
        path = f"/{name}" if "." in name else f"/etcdserverpb.{name}"
        super().__init__(host, path, ANONYMOUS, 2.0 if name.startswith("KV/") else None)

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ("client-api-version", "3.6"), ("hasleader", "true")


def ports(hostname: str) -> dict[str, Any]:
    grpc, http = Address(hostname, 4), Address(hostname, 5)
    return {"listen_etcd": grpc, "advertise_etcd": grpc, "listen_etcd_http": http, "advertise_etcd_http": http}


async def urls(host: Host) -> dict[str, list[str]]:
    members = (await etcd_call(host, "Cluster/MemberList", etcd.MemberListRequest())).members
    return {each.name: list(each.clientURLs) for each in members}


class Load:
    """Keeps reading and writing through one node, and keeps a watch and a keep-alive stream open there."""

    def __init__(self, cluster: Cluster, host: Host, lease: int, written: Counter[str]) -> None:
        self.errors: list[Error] = []
        self.served = Counter[str]()
        self._cluster, self._host, self._lease, self._written = cluster, host, lease, written
        steps = self._read, self._write, self._watch, self._renew
        self._tasks = [asyncio.create_task(self._repeat(step)) for step in steps]

    def stop(self) -> None:
        for task in self._tasks:
            assert task.cancel() or task.result() is None

    async def _repeat(self, step: Callable[[], Any]) -> None:
        while self._host.life is not None:
            await step()
            await self._cluster.sleep(0.05)

    def _succeeds(self, kind: str, result: Any) -> bool:
        if isinstance(result, Error):
            self.errors.append(result)
            return False
        self.served[kind] += 1
        return True

    async def _read(self) -> None:
        self._succeeds("read", await etcd_call(self._host, "KV/Range", GET))

    async def _write(self) -> None:
        result = await GoRpc(self._host, "KV/Put").send(PUT).receive()
        is_applied = self._succeeds("write", result)
        self._written["applied" if is_applied else "resent" if result.message == RESEND else "unknown"] += 1

    async def _watch(self) -> None:
        stream = GoRpc(self._host, "Watch/Watch").send(etcd.WatchRequest(create_request={"key": b"k"}))
        while self._succeeds("watch", response := await stream.receive()):
            assert not response.canceled
        assert not is_error(response, Known.NO_LEADER), "the Go client would not resume its watches"

    async def _renew(self) -> None:
        stream = GoRpc(self._host, "Lease/LeaseKeepAlive")
        while self._succeeds("renewal", response := await stream.send(etcd.LeaseId(ID=self._lease)).receive()):
            assert response.TTL > 0
            await self._cluster.sleep(0.1)
        assert not is_error(response, Known.NO_LEADER), "the Go client would abandon its leases"


@pytest.mark.deep
@pytest.mark.parametrize("name", ["n4", ""], ids=["running", "wiped"])
def test_replacing_the_leader_under_load_causes_no_error_but_unavailable(name: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, shard = await enable(cluster)
        old, written = cluster.leader_of(shard), Counter[str]()
        assert old is not None
        other = next(host for host in cluster.nodes if host is not old)
        lease = (await etcd_call(old, "Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=60))).ID
        load_on = partial(Load, cluster, lease=lease, written=written)
        loads = [load_on(other), load_on(old)]
        quiet = Rpc(old, "/etcdserverpb.Watch/Watch", ANONYMOUS).send(etcd.WatchRequest(create_request={"key": b"q"}))
        assert (await quiet.receive()).created
        await cluster.sleep(0.2)
        new = cluster.join(name, **ports(name)) if name else cluster.wipe(old, **ports(old.name))
        loads.append(load_on(new))
        await replace_node(cluster, client, old, new)
        await cluster.sleep(1.0)
        if name:
            assert old.life is not None and is_error(await quiet.receive(), Known.STOPPED)
            served = loads[1].served.total()
            await cluster.sleep(0.2)
            assert loads[1].served.total() == served and written["resent"]
        for load in loads:
            load.stop()
            assert {error.code for error in load.errors} <= {Status.UNAVAILABLE}
            assert len(load.served) == 4
        assert loads[2].errors
        version = (await etcd_call(new, "KV/Range", GET)).kvs[0].version
        assert written["applied"] <= version <= written["applied"] + written["unknown"] + len(loads)
        assert await urls(new) == {each.name: [f"http://{each.name}:4"] for each in cluster.admitted}

    run(scenario, etcd=True, placement=Placement(removed_linger_ms=60_000))


@pytest.mark.deep
@pytest.mark.parametrize("absence", ["down", "cut off", "lost store", "power loss"])
def test_a_node_that_has_missed_the_prefix_does_not_claim_that_the_api_is_disabled(absence: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster)
        host, other = sorted(cluster.nodes, key=lambda each: each.leads_group(SYSTEM_GROUP))[:2]
        await cluster.sleep(1.0)
        assert (await etcd_call(host, "KV/Range", GET)).code == Status.FAILED_PRECONDITION
        if absence == "down":
            host.kill()
        elif absence == "cut off":
            cluster.cut_off([host], 10.0)
            await cluster.sleep(4.0)
        await cluster.client_through(other).enable_etcd(PREFIX)
        if absence == "lost store":
            host.kill()
            host.lose_store(SYSTEM_GROUP)
        elif absence == "power loss":
            for each in cluster.nodes:
                each.kill(power_loss=True)
        for each in cluster.nodes:
            if each.life is None:
                each.start()
        deadline = cluster.now + 20.0
        while isinstance(result := await etcd_call(host, "KV/Range", GET), Error):
            assert result.code == Status.UNAVAILABLE and cluster.now < deadline, result.message
            await cluster.sleep(0.002 if absence != "cut off" else 0.05)

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_keep_alive_stream_reports_no_leader_only_after_an_election_would_have_ended() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        host, *others = sorted(cluster.nodes, key=lambda each: each.leads_group(shard))
        lease = etcd.LeaseId(ID=(await etcd_call(host, "Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=60))).ID)
        for each in others:
            each.kill()
        await cluster.until(lambda: not host.up.gateway.backend.shards.has_route(shard), 10.0)
        began = cluster.now
        while not is_error(error := await GoRpc(host, "Lease/LeaseKeepAlive").send(lease).receive(), Known.NO_LEADER):
            assert error.code == Status.UNAVAILABLE and cluster.now < began + LEADERLESS_S + 0.1
            await cluster.sleep(0.5)
        assert cluster.now >= began + LEADERLESS_S

    run(scenario, etcd=True)


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("name", ["keep-alive", "observe"])
def test_an_idle_stream_that_requires_a_leader_outlasts_an_election_but_not_the_quorum(name: str, size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        host, *others, leader = sorted(cluster.nodes, key=lambda each: each.leads_group(shard))
        lease = (await etcd_call(host, "Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=600))).ID
        await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"chair/1"))
        if name == "observe":
            stream = GoRpc(host, "v3electionpb.Election/Observe").send(etcd.LeaderRequest(name=b"chair"))
        else:
            stream = GoRpc(host, "Lease/LeaseKeepAlive").send(etcd.LeaseId(ID=lease))
        assert not isinstance(await stream.receive(), Error)
        end = asyncio.ensure_future(stream.receive())

        leader.kill()
        await cluster.sleep(2 * LEADERLESS_S)
        assert not end.done()

        if size == 3:
            others[0].kill()
        else:
            cluster.cut_off([host, others[0]], 60.0)
        await cluster.until(end.done, LEADERLESS_S + 7.0)
        assert is_error(end.result(), Known.NO_LEADER)

    run(scenario, size=size, etcd=True, placement=Placement(replicas=size))


@pytest.mark.deep
def test_an_idle_stream_that_requires_a_leader_ends_although_its_node_still_has_a_relay() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        host = outsiders(cluster, shard)[0]
        survivor, *majority = (each for each in cluster.nodes if shard in each.up.replicas.groups)
        lease = (await etcd_call(host, "Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=600))).ID
        stream = GoRpc(host, "Lease/LeaseKeepAlive").send(etcd.LeaseId(ID=lease))
        assert (await stream.receive()).TTL
        end = asyncio.ensure_future(stream.receive())

        cluster.wires.isolate([host.number], [survivor.number], 60.0)
        for each in majority:
            each.kill()
        await cluster.until(end.done, 15.0)

        assert end.result().code == Status.UNAVAILABLE and host.up.gateway.backend.shards.has_route(shard)

    run(scenario, size=5, etcd=True, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_dead_member_keeps_its_latest_client_url_after_restarts_and_on_a_new_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, _ = await enable(cluster)
        *running, dead = cluster.nodes
        expected = {host.name: [f"http://{host.name}:4"] for host in cluster.nodes} | {"n3": ["http://moved:4"]}
        dead.kill()
        dead.config = replace(dead.config, **ports("moved"))
        dead.start()
        await cluster.until_serves(dead)
        await cluster.sleep(2.0)
        for host in cluster.nodes:
            host.kill(power_loss=True)
        for host in running:
            host.start()
        await cluster.sleep(5.0)
        assert [await urls(host) for host in running] == [expected] * 2

        without_ports = dict.fromkeys(ports(""))
        new = cluster.join("n4", **ports("n4"))
        for host in (new, cluster.join("n5", **without_ports)):
            await client.add_node((await pending(cluster, host)).name, wait=False)
        await cluster.sleep(5.0)
        assert len(cluster.admitted) == 5
        assert [await urls(host) for host in (new, *running)] == [expected | {"n4": ["http://n4:4"]}] * 3

    run(scenario, etcd=True)
