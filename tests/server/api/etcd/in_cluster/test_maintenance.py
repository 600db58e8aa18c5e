"""etcd's Cluster and Maintenance services, also through a node that has no replica of the pinned shard."""

from functools import partial
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import member_id
from ostraka_server.base.config import Placement
from ostraka_server.replica.disk.directory.disk_reserve import FreeSpace
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_rpcs import enable, etcd_call, is_error
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

GiB = 1 << 30
FOUR_NODES: dict[str, Any] = {"size": 4, "placement": Placement(replicas=3), "etcd": True}
PUT = etcd.PutRequest(key=b"k", value=b"v")


def outsider(cluster: Cluster, shard: int) -> Host:
    (host,) = (each for each in cluster.nodes if each not in cluster.voters(shard))
    return host


async def status(host: Host) -> Any:
    return await etcd_call(host, "Maintenance/Status", etcd.Empty())


async def alarm(host: Host, action: str = "GET", **fields: Any) -> Any:
    result = await etcd_call(host, "Maintenance/Alarm", etcd.AlarmRequest(action=action, **fields))
    return [(each.memberID, each.alarm) for each in result.alarms] if isinstance(result, etcd.AlarmResponse) else result


@pytest.mark.deep
def test_a_node_reports_the_remedy_until_the_api_is_enabled() -> None:
    async def scenario(cluster: Cluster) -> None:
        (host,) = cluster.nodes
        await cluster.until(lambda: host.leads_group(SYSTEM_GROUP), 5.0)
        for name, request in (("KV/Put", PUT), ("Cluster/MemberList", etcd.Empty()), ("Watch/Watch", etcd.Empty())):
            error = await etcd_call(host, name, request)
            assert error.code == Status.FAILED_PRECONDITION and "ostraka etcd enable" in error.message
        await enable(cluster)
        assert isinstance(await etcd_call(host, "KV/Put", PUT), etcd.PutResponse)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_the_quota_is_the_size_at_which_the_described_replica_reaches_the_reserve() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        far = outsider(cluster, shard)
        await etcd_call(far, "KV/Put", PUT)
        for host in cluster.nodes:
            reserve = host.up.replicas.reserve
            reserve._free = partial(FreeSpace, reserve.needed_bytes + host.number * GiB)
        await cluster.sleep(3.0)

        free_gib = {}
        for host in cluster.nodes:
            found = await status(host)
            free_gib[host.number] = round((found.dbSizeQuota - found.dbSize) / GiB)
        assert free_gib.pop(far.number) in free_gib.values()
        assert free_gib == {host.number: host.number for host in cluster.voters(shard)}

    run(scenario, **FOUR_NODES)


@pytest.mark.deep
def test_a_node_that_knows_no_replica_reports_a_size_by_which_etcdctl_can_divide():
    async def scenario(cluster):
        _, shard = await enable(cluster)
        far = outsider(cluster, shard)
        await etcd_call(far, "KV/Put", PUT)
        await status(far)
        for host in cluster.voters(shard):
            host.kill()
        await cluster.sleep(15.0)

        found = await status(far)
        assert found.errors and not found.raftIndex
        assert 0 < found.dbSizeInUse <= found.dbSize <= found.dbSizeQuota

    run(scenario, **FOUR_NODES)


@pytest.mark.deep
def test_every_node_reports_the_members_and_the_leader_of_the_pinned_shard() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        far = outsider(cluster, shard)
        written = (await etcd_call(far, "KV/Put", PUT)).header
        await cluster.sleep(2.0)
        for host in cluster.nodes:
            members = (await etcd_call(host, "Cluster/MemberList", etcd.MemberListRequest())).members
            assert {each.name: (each.ID, *each.clientURLs) for each in members} == {
                each.name: (member_id(each.name), f"http://{each.name}:4") for each in cluster.nodes
            }
            found = await status(host)
            assert cluster.leader_of(shard) is next(
                each for each in cluster.nodes if member_id(each.name) == found.leader
            )
            assert (found.header.revision, found.raftTerm) == (written.revision, written.raft_term)
            assert (found.header.member_id, found.header.cluster_id) == (member_id(host.name), written.cluster_id)
            assert found.dbSize and found.raftIndex and not found.errors

        target = next(each for each in cluster.voters(shard) if each is not cluster.leader_of(shard))
        for wrong in (1, member_id(far.name)):
            result = await etcd_call(far, "Maintenance/MoveLeader", etcd.MoveLeaderRequest(targetID=wrong))
            assert is_error(result, Known.BAD_TRANSFEREE)
        await etcd_call(far, "Maintenance/MoveLeader", etcd.MoveLeaderRequest(targetID=member_id(target.name)))
        assert cluster.leader_of(shard) is target

        survivor = next(each for each in cluster.voters(shard) if each is not target)
        for host in cluster.voters(shard):
            if host is not survivor:
                host.kill()
        for host in (far, survivor):
            reports = []
            for _ in range(20):
                await cluster.sleep(0.4)
                reports.append(await status(host))
            terms = [written.raft_term, *(each.raftTerm for each in reports)]
            assert terms == sorted(terms)
            assert (reports[-1].leader, reports[-1].errors) == (0, [Known.NO_LEADER.message])
            assert reports[-1].header.revision == written.revision

    run(scenario, **FOUR_NODES)


@pytest.mark.deep
def test_all_nodes_compute_the_same_hash_for_a_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hashes(cluster: Cluster, revision: int) -> set[tuple[int, int, int]]:
        request = etcd.HashKVRequest(revision=revision)
        responses = [await etcd_call(host, "Maintenance/HashKV", request) for host in cluster.nodes]
        return {(each.hash, each.hash_revision, each.compact_revision) for each in responses}

    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        far = outsider(cluster, shard)
        for key in (b"a", b"b", b"c"):
            first = (await etcd_call(far, "KV/Put", etcd.PutRequest(key=key))).header.revision
        ((before, *rest),) = await hashes(cluster, 0)
        assert rest == [first, -1]
        await etcd_call(far, "KV/Put", PUT)
        await etcd_call(far, "KV/Compact", etcd.CompactionRequest(revision=first))
        monkeypatch.setattr("ostraka_server.services.consistency.hashing.KEYS_MAX", 1)
        assert await hashes(cluster, first) == {(before, first, first)}
        ((after, *_),) = await hashes(cluster, 0)
        assert before != after == (await etcd_call(far, "Maintenance/Hash", etcd.Empty())).hash
        for revision, error in ((first - 1, Known.COMPACTED), (first + 9, Known.FUTURE_REVISION)):
            assert is_error(await etcd_call(far, "Maintenance/HashKV", etcd.HashKVRequest(revision=revision)), error)
        assert (await etcd_call(far, "Maintenance/Defragment", etcd.Empty())).header.revision == first + 1

    run(scenario, **FOUR_NODES)


@pytest.mark.deep
def test_a_raised_alarm_stops_puts_and_grants_on_every_node_until_it_is_cleared() -> None:
    nested_put = etcd.TxnRequest(failure=[{"request_txn": {"success": [{"request_put": PUT}]}}])
    delete = etcd.TxnRequest(success=[{"request_delete_range": {"key": b"k"}}])
    storing = (("KV/Put", PUT), ("KV/Txn", nested_put), ("Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=60)))

    async def scenario(cluster: Cluster) -> None:
        client, _ = await enable(cluster)
        host = next(each for each in cluster.nodes if each is not cluster.leader_of(SYSTEM_GROUP))
        both = [(0, etcd.NOSPACE), (member_id("n2"), etcd.NOSPACE)]
        assert await alarm(host, "DEACTIVATE", alarm="NOSPACE") == []
        assert is_error(await alarm(host, "ACTIVATE", alarm="NOSPACE", memberID=1), Known.MEMBER_NOT_FOUND)
        assert (await alarm(host, "ACTIVATE", alarm="CORRUPT")).code == Status.UNIMPLEMENTED
        for member, kind in both:
            assert await alarm(host, "ACTIVATE", alarm=kind, memberID=member) == [(member, kind)]
        for each in cluster.nodes:
            assert await alarm(each) == both and await alarm(each, alarm="CORRUPT") == []
            for name, request in storing:
                assert is_error(await etcd_call(each, name, request), Known.NO_SPACE)
            assert (await etcd_call(each, "KV/Txn", delete)).succeeded
        await client.put("native", "is not affected")

        host.kill()
        host.start()
        await cluster.until_serves(host)
        await cluster.sleep(3.0)
        assert len((await status(host)).errors) == 2
        for member, kind in both:
            assert is_error(await etcd_call(host, "KV/Put", PUT), Known.NO_SPACE)
            assert await alarm(host, "DEACTIVATE", alarm=kind, memberID=member) == [(member, kind)]
        for each in cluster.nodes:
            assert isinstance(await etcd_call(each, "KV/Put", PUT), etcd.PutResponse)

    run(scenario, **FOUR_NODES)


@pytest.mark.deep
def test_a_full_disk_and_a_diverged_replica_are_alarms_until_their_cause_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        far, (full, diverged, _) = outsider(cluster, shard), cluster.voters(shard)
        free_bytes, check = full.disk.free_bytes, diverged.up.replicas.hosted[shard].check
        full.disk.fill(1 << 16)
        await cluster.sleep(3.0)
        assert await alarm(far) == [(member_id(full.name), etcd.NOSPACE)]
        error = await alarm(far, "DEACTIVATE", alarm="NOSPACE", memberID=member_id(full.name))
        assert error.code == Status.FAILED_PRECONDITION
        full.disk.fill(free_bytes)
        await cluster.sleep(3.0)
        assert await alarm(far) == []

        cluster.watch.expects_divergence = True
        monkeypatch.setattr(type(check), "is_outvoted", property(lambda each: each is check))
        await cluster.sleep(2.0)
        assert await alarm(far) == [(member_id(diverged.name), etcd.CORRUPT)]

    run(scenario, **FOUR_NODES)
