"""A lease is kept, ended or adopted only by a user who has the permissions for its lock and its keys."""

import pytest

from ostraka.errors import InvalidRequest, PermissionDenied
from ostraka.txn import Put
from ostraka.v1 import lease_pb2 as pb
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.config import Placement
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.access.freshness import PolicyVersion
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_rpcs import PREFIX, enable, etcd_call
from tests.simulation.stack.helpers.lease_owners import call, execute, keys_of, subleases, users
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

TTL = 2.0


@pytest.mark.deep
def test_a_revocation_ends_the_locks_and_leases_that_it_concerns_and_no_others():
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await root.access.revoke("ann", "lock", prefix="_")  # Only its name then gives access to a recipe.
        kept, lost = (
            [ann.lock(f"{prefix}/door", timeout=TTL), ann.semaphore(f"{prefix}/pool", 1, timeout=TTL)]
            for prefix in "kl"
        )
        for each in (*kept, *lost):
            await each.acquire()
        leases = {prefix: ann.lease(TTL) for prefix in ("k", "w", "wide")}
        for prefix, lease in leases.items():
            await lease.grant()
            count = 20 if prefix == "wide" else 1
            await ann.txn(then=[Put(f"{prefix}/{number}", "", lease=lease) for number in range(count)])
        await cluster.sleep(TTL)
        await root.access.revoke("ann", "lock", prefix="l/")
        await root.access.revoke("ann", "write", prefix="w")
        await cluster.sleep(2 * TTL)
        assert [bool(each) for each in (*kept, *lost)] == [True, True, False, False]
        assert [lease.lost for lease in leases.values()] == [False, True, True]
        assert not await root.lock("l/door").locked()
        assert await root.semaphore("l/pool", 1).acquire(blocking=False)
        assert [key for key in await keys_of(root) if not key.startswith(b"_")] == [b"k/0"]
        assert not cluster.nodes[0].up.gateway.in_flight_bytes

    run(scenario, size=1)


@pytest.mark.deep
def test_an_owner_without_the_permission_can_neither_extend_a_lease_nor_delete_its_keys():
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await execute(ann, Command(acquire={"name": b"door", "owner": 7, "ttl_ms": 60_000}))
        await ann.put("a", "", lease=7)
        await root.access.revoke("ann", "write", "a")
        renew = Command(renew={"key": b"a", "leases": [7]})
        for command in (
            renew,
            Command(renew={"key": b"a", "leases": [7], "ttl_ms": 100}),
            Command(renew={"key": b"a", "leases": [7], "ttl_ms": 100, "add": True}),
            Command(grant={"key": b"a", "lease": 7, "ttl_ms": 90_000}),
            Command(revoke={"key": b"a", "lease": 7}),
            Command(release={"name": b"door", "owner": 7}),
        ):
            with pytest.raises(PermissionDenied, match='write on the key "a"'):
                await execute(ann, command)
        other = Command(put={"key": b"z"})
        with pytest.raises(InvalidRequest, match="send each request separately"):
            await execute(ann, Command(batch={"commands": [other, Command(revoke={"key": b"a", "lease": 7})]}))
        replies = (await execute(ann, Command(batch={"commands": [other, renew]}))).batch.replies
        assert list(replies[1].renew.remaining_ms) == [0] and await keys_of(root) == [b"a", b"z"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_key_that_replaces_another_of_the_same_size_is_checked_too():
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await root.access.revoke("ann", "write", "z0")
        await execute(ann, Command(grant={"key": b"a", "lease": 7, "ttl_ms": 60_000}))
        await ann.txn(then=[Put(f"a{number}", "", lease=7) for number in range(20)])
        await execute(ann, Command(renew={"key": b"a", "leases": [7]}))

        await root.access.set_mode("audit")
        await ann.delete("a0")
        await ann.put("z0", "", lease=7)
        await root.access.set_mode("on")
        with pytest.raises(PermissionDenied, match='write on the key "z0"'):
            await execute(ann, Command(revoke={"key": b"a", "lease": 7}))

    run(scenario, size=1)


@pytest.mark.deep
def test_a_leader_whose_policy_is_behind_renews_a_lock_that_the_newer_version_may_allow():
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await execute(ann, Command(acquire={"name": b"door", "owner": 7, "ttl_ms": 60_000}))
        await root.access.revoke("ann", "lock", "door")
        freshness = cluster.must_lead.up.node.access._freshness
        freshness.hear(0, PolicyVersion(freshness.newest.version + 1, freshness.newest.mode), 0, cluster.now)
        assert (await execute(ann, Command(renew={"key": b"door", "leases": [7]}))).renew.remaining_ms[0]

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("mode", ["audit", "on"])
def test_a_reader_does_not_become_the_owner_of_a_lease(mode):
    async def scenario(cluster):
        ann, bob, root = await users(cluster, "off")
        await execute(ann, Command(grant={"key": b"a", "lease": 7, "ttl_ms": 60_000}))
        await ann.put("a", "", lease=7)
        await execute(ann, Command(acquire={"name": b"door", "owner": 8, "ttl_ms": 60_000}))
        await root.access.set_mode(mode)
        for lease in (7, 8):
            adoptions = [
                Command(renew={"key": b"b", "leases": [lease]}),
                Command(renew={"key": b"b", "leases": [lease], "add": True}),
                Command(grant={"key": b"b", "lease": lease, "ttl_ms": 60_000}),
            ]
            attachments = [
                Command(leased_put={"put": {"key": b"b"}, "lease": lease}),
                Command(txn={"then": [{"update": {"key": b"b", "increment": 1, "expiry": "ATTACH", "lease": lease}}]}),
            ]
            for command in adoptions + attachments * (mode == "on"):
                if mode == "on":
                    with pytest.raises(PermissionDenied, match="lacks the permission"):
                        await execute(bob, command)
                else:
                    await execute(bob, command)
                assert subleases(cluster, lease) == {1: ""}
            await execute(ann, Command(renew={"key": b"a", "leases": [lease]}))
            assert subleases(cluster, lease) == {1: "ann"}
        host = cluster.nodes[0].up
        assert host.node.audit.denials[mode == "on"] and not host.gateway.in_flight_bytes

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_remote", [False, True])
def test_the_keys_in_all_shards_decide_who_may_adopt_a_lease(is_remote):
    async def scenario(cluster):
        admin = await recovery.paused(cluster, "m")
        leader, far = cluster.must_lead, cluster.group_numbers[-1]
        others = [host for host in cluster.nodes if host is not leader]
        await recovery.place(cluster, admin, far, *(others if is_remote else [leader, *others[:2]]))
        ann, bob, root = await users(cluster, "off")
        await execute(ann, Command(grant={"key": b"a", "lease": 7, "ttl_ms": 60_000}))
        await ann.put("z", "", lease=7)
        await cluster.until_caught_up()
        await root.access.set_mode("on")
        await root.transfer_leader(FIRST_GROUP, leader.name)
        await cluster.until(lambda: cluster.leader is leader and (far in leader.up.replicas.groups) != is_remote, 20.0)
        for command in (
            Command(renew={"key": b"b", "leases": [7]}),
            Command(
                txn={
                    "compares": [{"key": b"y", "version": 0}],
                    "then": [{"leased_put": {"put": {"key": b"b"}, "lease": 7}}],
                }
            ),
        ):
            with pytest.raises(PermissionDenied, match='write on the key "z"'):
                await execute(bob, command)
        with pytest.raises(PermissionDenied):
            await call(bob, leader, "Renew", pb.RenewRequest(leases=[7]), pb.RenewResponse)
        assert subleases(cluster, 7) == {FIRST_GROUP: "", far: ""}
        await cluster.sleep(3.0)
        assert await ann.lease(id=7).renew()
        assert subleases(cluster, 7) == {FIRST_GROUP: "ann", far: "ann"}

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_etcd_denies_a_renewal_for_which_the_owner_has_lost_the_permission():
    async def scenario(cluster):
        await enable(cluster)
        _, _, root = await users(cluster)
        host, ann = cluster.nodes[0], Credentials((await root.access.create_token("ann")).token)
        for lease, key in ((7, b"lock/7"), (8, b"other")):
            await etcd_call(host, "Lease/LeaseGrant", etcd.LeaseGrantRequest(ID=lease, TTL=60), ann)
            await etcd_call(host, "KV/Put", etcd.PutRequest(key=key, lease=lease), ann)
        await root.access.revoke("ann", "write", prefix=PREFIX + b"lock/")
        renewed = [await etcd_call(host, "Lease/LeaseKeepAlive", etcd.LeaseId(ID=lease), ann) for lease in (7, 8)]
        assert "permission denied" in renewed[0].message and renewed[1].TTL == 60
        assert "permission denied" in (await etcd_call(host, "Lease/LeaseRevoke", etcd.LeaseId(ID=7), ann)).message

    run(scenario, size=1, etcd=True)
