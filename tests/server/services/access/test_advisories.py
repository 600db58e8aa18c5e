"""Ways around permissions that need state or several callers. Each resembles a published advisory of etcd.

`test_every_request.py` covers the advisories about single requests: nested transactions, `prev_kv` in a transaction,
watches of all keys from one key on, and RPCs that needed no credentials.
"""

import asyncio
from typing import Any

import pytest

from ostraka.v1 import kv_pb2 as kv
from ostraka.v1 import lease_pb2 as lease
from ostraka.v1 import lock_pb2 as lock
from ostraka.v1.access_pb2 import LOCK, READ, WRITE, AccessGrant, PolicyChange
from ostraka.v1.common_pb2 import PERMISSION_DENIED
from ostraka.v1.exchange_pb2 import Command, Error
from ostraka.v1.watch_pb2 import WatchRequest
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, change, is_denial, new_user, turn_on
from tests.simulation.stack.helpers.rpcs import Rpc, call, execute
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

ALICE, BOB = as_user("alice"), as_user("bob")
LEASE, HOUR_MS = 77, 3_600_000
SECRET = b"alice/secret"


def grants(prefix: bytes) -> list[AccessGrant]:
    return [AccessGrant(permission=each, start=prefix + b"/", end=prefix + b"0") for each in (READ, WRITE, LOCK)]


async def two_tenants(cluster: Cluster) -> None:
    """Create two users with a prefix each. Bob's second prefix, `zone/`, is in another shard."""
    await turn_on(cluster, *new_user("alice", grants(b"alice")), *new_user("bob", grants(b"bob") + grants(b"zone")))
    await cluster.client().split("m")
    put = kv.LeasedPutRequest(put={"key": SECRET}, lease=LEASE, ttl_ms=HOUR_MS)
    assert isinstance(await call(cluster.must_lead, "/ostraka.v1.Lease/Put", put, ALICE), kv.PutResponse)


async def alices_lease(cluster: Cluster) -> tuple[list[bytes], int]:
    response = await call(cluster.must_lead, "/ostraka.v1.Lease/Describe", lease.LeasesRequest(lease=LEASE), ALICE)
    (info,) = response.leases
    return list(info.keys), info.ttl_ms


@pytest.mark.deep
def test_a_user_who_knows_the_id_of_another_lease_can_neither_use_it_nor_list_its_keys() -> None:
    attach = {"put": {"key": b"bob/key"}, "lease": LEASE}
    far = {"put": {"key": b"zone/key"}, "lease": LEASE}
    requests: list[tuple[str, str, Any]] = [
        ("Lease/Revoke", "revoke", lease.RevokeRequest(lease=LEASE)),
        ("Lease/Revoke", "revoke", lease.RevokeRequest(key=b"bob/key", lease=LEASE)),
        ("Lease/Renew", "renew", lease.RenewRequest(leases=[LEASE], ttl_ms=100)),
        ("Lease/KeepAlive", "renew", lease.RenewRequest(key=b"bob/key", leases=[LEASE], ttl_ms=100)),
        ("Lease/Grant", "grant", lease.GrantRequest(key=b"bob/key", lease=LEASE, ttl_ms=100)),
        ("Lease/Grant", "grant", lease.GrantRequest(lease=LEASE, ttl_ms=100)),
        ("Lease/Describe", "leases", lease.LeasesRequest(lease=LEASE)),
        ("Lease/List", "leases", lease.LeasesRequest()),
        ("Lease/Put", "leased_put", kv.LeasedPutRequest(**attach)),
        ("Lease/Put", "leased_put", kv.LeasedPutRequest(**far)),
        ("KV/Txn", "txn", kv.TxnRequest(then=[{"txn": {"then": [{"leased_put": attach}]}}])),
        ("KV/Txn", "txn", kv.TxnRequest(then=[{"leased_put": attach}, {"put": {"key": b"zone/key"}}])),
        ("Lock/Acquire", "acquire", lock.AcquireRequest(name=b"bob/lock", owner=LEASE, ttl_ms=100)),
        ("Lock/Release", "release", lock.ReleaseRequest(name=b"bob/lock", owner=LEASE)),
    ]
    forged = {"user": "alice", "admin": True}

    async def scenario(cluster: Cluster) -> None:
        await two_tenants(cluster)
        for host in (cluster.must_lead, cluster.followers[0]):
            for method, kind, request in requests:
                command = Command(**{kind: request}, actor=forged)
                results = (
                    await call(host, f"/ostraka.v1.{method}", request, BOB),
                    await execute(host, command, BOB),
                    await execute(host, Command(batch={"commands": [command]}), BOB),
                )
                assert not any(SECRET in result.SerializeToString() for result in results), request
                assert await alices_lease(cluster) == ([SECRET], HOUR_MS), request
        await cluster.sleep(1.0)
        assert await alices_lease(cluster) == ([SECRET], HOUR_MS)

    run(scenario)


def test_concurrent_unary_requests_of_two_users_keep_their_own_permissions() -> None:
    async def scenario(cluster: Cluster) -> None:
        await two_tenants(cluster)
        for method, kind in (("Put", kv.PutRequest), ("Get", kv.GetRequest)):
            callers = [ALICE, BOB, ROOT, BOB] * 5
            results = await asyncio.gather(
                *(call(cluster.must_lead, f"/ostraka.v1.KV/{method}", kind(key=SECRET), each) for each in callers)
            )
            reasons = [result.detail.reason if isinstance(result, Error) else None for result in results]
            assert reasons == [PERMISSION_DENIED if each is BOB else None for each in callers]

    run(scenario, size=1)


@pytest.mark.deep
def test_not_even_an_admin_reaches_the_policy_through_the_key_value_api() -> None:
    async def scenario(cluster: Cluster) -> None:
        await two_tenants(cluster)
        client = cluster.client()
        assert [row.key async for row in client.range()] == [SECRET]
        await client.delete(prefix="settings/")
        assert is_denial(await execute(cluster.must_lead, Command(get={"key": SECRET}), BOB))

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_slow", [False, True], ids=["prompt reader", "slow reader"])
@pytest.mark.parametrize(
    "revocation", [PolicyChange(remove_role="alice"), PolicyChange(remove_user="alice")], ids=["role", "user"]
)
def test_open_streams_end_at_a_revocation_and_send_no_further_change(revocation: PolicyChange, is_slow: bool) -> None:
    """A slow reader receives the one response that the node had already handed to gRPC."""

    async def scenario(cluster: Cluster) -> None:
        await two_tenants(cluster)
        await cluster.sleep(5.0)  # The leader transfer that follows the split would end the Observe stream.
        admin, host, sent = cluster.client(), cluster.followers[0], []
        streams = [
            Rpc(host, "/ostraka.v1.Watch/Watch", ALICE).send(WatchRequest(key=SECRET)),
            Rpc(host, "/ostraka.v1.Lock/Observe", ALICE).send(lock.LocksRequest(name=b"alice/lock")),
        ]

        async def change_key_and_lock(times: int) -> None:
            for _ in range(times):
                await admin.put(SECRET, "value")
                await execute(host, Command(acquire={"name": b"alice/lock", "owner": 1, "ttl_ms": 100}), ROOT)
                await cluster.sleep(0.5)

        for stream in streams:
            assert not isinstance(await stream.receive(), Error)
            if is_slow:
                stream.is_reading.clear()
        await change_key_and_lock(3)
        await change(cluster, revocation)
        for stream in streams:
            stream.on_response = sent.append
            stream.is_reading.set()
        await change_key_and_lock(1)
        assert sent == []
        for stream in streams:
            assert stream.has_ended
            while not isinstance(result := await stream.receive(), Error):
                pass
            assert is_denial(result)

    run(scenario)
