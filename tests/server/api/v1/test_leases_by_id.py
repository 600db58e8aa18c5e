"""A plain gRPC client uses a lease in several shards by its id alone."""

import asyncio
from contextlib import suppress

import pytest

from ostraka._protocol.leases import SEARCHED_MAX
from ostraka._util.clock import next_turn
from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Actor, Command
from ostraka.v1.kv_pb2 import TxnRequest
from ostraka.v1.lease_pb2 import LeasesRequest
from ostraka.v1.lock_pb2 import AcquireRequest, FencedRequest, ReleaseRequest
from ostraka_server.replica.calls.actors import set_actor
from ostraka_server.replica.calls.call import Caller, acting_as
from ostraka_server.rules.machine import Lessor
from tests.server.api.v1.command_calls import Aborted, Context
from tests.server.api.v1.lease_services import KEYS, TTL_MS, failure, on_a_node


@pytest.mark.deep
@on_a_node
async def test_keys_in_all_shards_live_across_a_split_and_one_revoke_deletes_them(node):
    lease = await node.grant(*KEYS)
    node.node.split(b"x")
    await node.pass_time(7, lease)
    (info,) = (await node.lease.Describe(LeasesRequest(lease=lease), Context())).leases
    assert node.keys() == sorted(info.keys) == KEYS
    revoked = await node.revoke(lease)
    assert (revoked.revoked, revoked.deleted, revoked.shards, node.keys()) == (True, 3, [], [])
    assert await node.renew(lease) == [0]
    assert not (await node.revoke(lease)).revoked
    rejected = await failure(node.put, b"z", lease)
    assert (rejected.detail.reason, rejected.detail.surely_not_done) == (Reason.NO_SUCH_LEASE, True)


@on_a_node
async def test_nested_and_fenced_writes_create_subleases(node):
    lease = await node.grant()
    await node.kv.Txn(
        TxnRequest(then=[{"txn": {"then": [{"leased_put": {"put": {"key": b"n"}, "lease": lease}}]}}]), Context()
    )
    token = (await node.lock.Acquire(AcquireRequest(name=b"y", ttl_ms=TTL_MS), Context())).token
    put = {"put": {"key": b"z"}, "lease": lease}
    await node.lock.Write(FencedRequest(fences=[{"name": b"y", "token": token}], leased_put=put), Context())
    await node.pass_time(5, lease)
    assert node.keys() == [b"n", b"z"]


@pytest.mark.deep
@pytest.mark.parametrize("force", [False, True])
@on_a_node
async def test_the_lease_of_a_lock_follows_its_keys_and_ends_with_the_release(node, force):
    owner = (await node.lock.Acquire(AcquireRequest(name=b"p", ttl_ms=TTL_MS), Context())).owner
    for key in (b"a", b"z"):
        await node.put(key, owner)
    node.node.split(b"o")  # The lock moves to the new shard, and its old shard keeps no sublease.
    await node.pass_time(5, owner)
    assert node.keys() == [b"a", b"z"]
    release = ReleaseRequest(name=b"p", force=True) if force else ReleaseRequest(name=b"p", owner=owner)
    assert (await node.lock.Release(release, Context())).released
    assert node.keys() == []


@on_a_node
async def test_a_release_leaves_another_lock_of_the_same_owner_alone(node):
    for name in (b"a", b"z"):
        await node.lock.Acquire(AcquireRequest(name=name, owner=7, ttl_ms=TTL_MS), Context())
    for name in (b"a", b"z"):
        assert (await node.lock.Release(ReleaseRequest(name=name, owner=7), Context())).released


@on_a_node
async def test_a_lease_in_one_shard_is_renewed_with_one_write(node):
    lease = await node.grant(key=b"n")
    node.sent.clear()
    assert await node.renew(lease) == [TTL_MS]
    assert node.sent == {"leases": 3, "renew": 1}


@on_a_node
async def test_subleases_that_were_granted_separately_are_all_reached(node):
    for key in KEYS:
        await node.grant(key, key=key, lease=7)
    await node.pass_time(5, 7)
    assert (await node.revoke(7)).deleted == 3


@on_a_node
async def test_requests_with_a_key_and_commands_concern_one_shard(node):
    lease = await node.grant(b"a", b"z")
    (reply,) = node.node.submit(Command(leased_put={"put": {"key": b"n"}, "lease": lease}))
    assert reply.error.detail.reason == Reason.NO_SUCH_LEASE
    assert await node.renew(lease, key=b"n") == [0]
    assert (await node.revoke(lease, key=b"z")).shards == [1]
    assert node.keys() == [b"a"]


@pytest.mark.parametrize("others", [0, 2, SEARCHED_MAX])
@on_a_node
async def test_a_lease_that_has_ended_where_it_was_granted_is_not_revived(node, others):
    ended = await node.grant(b"z")
    alive = [await node.grant(key=b"z") for _ in range(others)]
    await node.revoke(ended, key=b"a")
    assert (await failure(node.put, b"n", ended)).detail.reason == Reason.NO_SUCH_LEASE
    assert await node.renew(ended, *alive) == [0, *[TTL_MS] * others]
    assert node.keys() == []


@pytest.mark.scaled
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("turns", range(0, 40, 2))
@on_a_node
async def test_a_copy_that_races_with_a_revoke_does_not_revive_the_lease(node, turns, crashes):
    lease = await node.grant(b"a")
    putting = asyncio.create_task(node.put(b"z", lease))
    for _ in range(turns):
        await next_turn()
    revoking = asyncio.create_task(node.revoke(lease))
    if crashes:
        putting.cancel()
    assert (await revoking).revoked
    with suppress(Aborted, asyncio.CancelledError):
        await putting
    assert node.keys() == []
    assert await node.renew(lease) == [0]


@pytest.mark.scaled
@pytest.mark.parametrize("turns", range(0, 30, 2))
@on_a_node
async def test_an_interrupted_copy_does_not_end_the_lease(node, turns):
    lease = await node.grant(b"a")
    putting = asyncio.create_task(node.put(b"z", lease))
    for _ in range(turns):
        await next_turn()
    putting.cancel()
    assert await node.renew(lease) == [TTL_MS]
    await node.put(b"z", lease)
    await node.pass_time(4, lease)
    assert node.keys() == [b"a", b"z"]


@on_a_node
async def test_concurrent_puts_create_one_sublease(node):
    lease = await node.grant()
    await asyncio.gather(*(node.put(b"z%d" % number, lease) for number in range(20)))
    assert node.sent["batch"] == 1


@on_a_node
async def test_a_new_sublease_has_the_time_that_was_added(node):
    lease = await node.grant(b"a")
    assert await node.renew(lease, ttl_ms=10_000, add=True) == [TTL_MS + 10_000]
    await node.put(b"z", lease)
    await node.pass_time(12)
    assert node.keys() == [b"a", b"z"]
    await node.pass_time(2)
    assert node.keys() == []


@on_a_node
async def test_a_repeated_grant_renews_every_sublease(node):
    lease = await node.grant(b"n", b"z", key=b"n")
    await node.grant(lease=lease, ttl_ms=3 * TTL_MS)
    await node.pass_time(8)
    assert node.keys() == [b"n", b"z"]
    assert await node.renew(lease, key=b"a") == [0]


@on_a_node
async def test_an_unreachable_shard_fails_a_renewal_but_the_other_subleases_stay_alive(node):
    lease = await node.grant(b"a", b"z", ttl_ms=1000)
    with node.without(2):
        renewing = asyncio.create_task(failure(node.renew, lease, timeout_s=3))
        await node.pass_time(3.2)
        assert not (await renewing).detail.surely_not_done
    assert node.keys() == [b"a", b"z"]
    await node.pass_time(2)
    assert node.keys() == []


@on_a_node
async def test_no_result_is_reported_while_a_shard_is_unreachable(node):
    lease = await node.grant(b"n", b"z", key=b"n")
    with node.without(2):
        rejected = await failure(node.put, b"a", lease, timeout_s=0.3)
        assert rejected.detail.surely_not_done and rejected.detail.reason != Reason.NO_SUCH_LEASE
        assert (await failure(node.renew, 12345, timeout_s=0.3)).detail.surely_not_done
        assert not (await failure(node.revoke, lease, timeout_s=0.3)).detail.surely_not_done
    assert (await node.revoke(lease)).deleted == 1


@on_a_node
async def test_invalid_requests_are_rejected(node):
    for rejected in (
        await failure(node.renew),
        await failure(node.renew, 7, ttl_ms=1),
        await failure(node.revoke, 0),
        await failure(node.put, b"z", 0),
    ):
        assert rejected.status is Status.INVALID_ARGUMENT


class User(Caller):
    """A caller that may access every key, but only its own leases."""

    def __init__(self, name):
        self._actor = Actor(user=name, enforced=True)

    def admit(self, call):
        set_actor(call, self._actor)


@on_a_node
async def test_a_copy_is_denied_if_another_user_has_its_id_in_that_shard(node):
    with acting_as(User("bob")):
        await node.grant(key=b"z", lease=8)

    with acting_as(User("ann")):
        for lease in (7, 8):
            await node.grant(key=b"a", lease=lease)
        # The shard lacks the first lease, so both are copied before it has seen the second one.
        puts = [{"leased_put": {"put": {"key": key}, "lease": lease}} for key, lease in ((b"y", 7), (b"z", 8))]
        denied = await failure(node.kv.Txn, TxnRequest(then=puts))

    assert (denied.status, denied.detail.reason) == (Status.PERMISSION_DENIED, Reason.PERMISSION_DENIED)
    assert denied.detail.surely_not_done and node.keys() == []


@on_a_node
async def test_a_copy_is_too_large_if_its_shard_has_reached_the_limit_on_leases(node, monkeypatch):
    lease = await node.grant()
    monkeypatch.setattr(Lessor, "leases_max", 0)
    rejected = await failure(node.put, b"z", lease)
    assert (rejected.detail.reason, rejected.detail.surely_not_done) == (Reason.TOO_LARGE, True)
