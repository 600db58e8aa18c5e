"""A lease whose keys are in several shards is renewed and ended in all of them."""

import asyncio

import pytest

from ostraka._util.clock import next_turn
from ostraka.errors import NoSuchLease, OstrakaError
from tests.client.core.leases.holding import TTL_S, Holding, holding
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import client_of


@virtual_time
async def test_a_lease_is_renewed_and_revoked_in_both_shards(clock: VirtualClock) -> None:
    async with holding(clock) as here:
        async with here.client.lease(ttl=TTL_S) as lease:
            await here.client.put("z", "1", lease=lease)
            await here.client.put("a", "1", lease=lease)
            await here.pass_time(5 * TTL_S)
            assert await here.keys() == [b"a", b"z"]
            assert not lease.lost
        assert await here.keys() == []


@pytest.mark.parametrize("shard", [1, 2])
def test_a_lease_is_lost_in_time_and_ends_everywhere_if_a_shard_is_unreachable(shard: int) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        async with holding(clock) as here:
            await lose(here, shard)

    check()


async def lose(here: Holding, shard: int) -> None:
    """Check that a lease with keys in both shards is lost when `shard` becomes unreachable."""
    lost = list[object]()
    lease = here.client.lease(ttl=TTL_S, on_lost=lost.append)
    await lease.grant()
    for key in ("a", "z"):
        await here.client.put(key, "1", lease=lease)
    away = here.cluster.node.groups.pop(shard)
    await here.pass_time(TTL_S / 2)
    assert not lost and not lease.lost
    await here.pass_time(TTL_S / 2)
    assert lost == [lease] and lease.lost
    await here.pass_time(TTL_S)
    here.cluster.node.groups[shard] = away
    assert await here.keys() == []
    assert lost == [lease], "the loss must be reported once"


@virtual_time
async def test_revoking_ends_a_lease_immediately_in_the_reachable_shards(clock: VirtualClock) -> None:
    async with holding(clock) as here:
        lease = here.client.lease(ttl=TTL_S)
        await lease.grant()
        for key in ("a", "z"):
            await here.client.put(key, "1", lease=lease)
        away = here.cluster.node.groups.pop(2)
        revoking = asyncio.create_task(lease.revoke())
        await here.pass_time(0.1)
        assert await here.keys() == []
        with pytest.raises(OstrakaError):
            await revoking
        here.cluster.node.groups[2] = away
        assert await here.keys() == [], "the lease must no longer be renewed"


@virtual_time
async def test_a_lease_survives_a_split_that_its_holder_does_not_know(clock: VirtualClock) -> None:
    async with holding(clock) as here, here.client.lease(ttl=TTL_S, near="n") as lease:
        for key in ("n", "z"):
            await here.client.put(key, "1", lease=lease)
        here.cluster.node.split(b"t")
        await here.pass_time(3 * TTL_S)
        assert await here.keys() == [b"n", b"z"]
        assert await lease.revoke()
        assert await here.keys() == []


@pytest.mark.deep
@virtual_time
async def test_a_leased_key_can_be_put_into_a_shard_that_the_holder_does_not_know(clock: VirtualClock) -> None:
    async with holding(clock) as here, here.client.lease(ttl=TTL_S, near="n") as lease:
        await here.client.put("n", "1", lease=lease)
        here.cluster.node.split(b"t")
        await here.client.put("z", "1", lease=lease)
        await here.client.put("a", "1", lease=lease)
        await here.pass_time(3 * TTL_S)
        assert await here.keys() == [b"a", b"n", b"z"]


@virtual_time
async def test_a_key_with_a_ttl_expires_in_any_shard(clock: VirtualClock) -> None:
    async with holding(clock) as here:
        for key in ("a", "z"):
            await here.client.put(key, "1", ttl=TTL_S)
        await here.pass_time(TTL_S / 2)
        assert await here.keys() == [b"a", b"z"]
        await here.pass_time(TTL_S)
        assert await here.keys() == []


async def after_turns(turns, function, *arguments, **options):
    for _ in range(turns):
        await next_turn()
    return await function(*arguments, **options)


@pytest.mark.deep
@virtual_time
async def test_no_concurrent_put_succeeds_with_a_revoked_lease(clock):
    async with holding(clock) as here:
        await here.client.put("z", "permanent")
        async with here.client.lease(ttl=TTL_S) as lease:
            pass
        await here.pass_time(1.0)
        puts = [after_turns(turns, here.client.put, "z", "", lease=lease) for turns in range(100)]
        assert {type(each) for each in await asyncio.gather(*puts, return_exceptions=True)} == {NoSuchLease}
        assert await here.keys() == [b"z"]


@virtual_time
async def test_keys_expire_together_even_if_one_was_attached_late(clock):
    async with holding(clock) as here:
        lease = here.client.lease(ttl=TTL_S)
        await lease.grant(renew=False)
        await here.client.put("a", "", lease=lease)
        await here.pass_time(TTL_S * 2 / 3)
        await here.client.put("z", "", lease=lease.id)
        while await here.keys() == [b"a", b"z"] and clock.now() < 3 * TTL_S:
            await here.pass_time(0.1)
        await here.pass_time(0.1)
        assert await here.keys() == []


@pytest.mark.deep
@virtual_time
async def test_a_lease_can_be_entered_again_and_is_not_lost_in_between(clock):
    async with holding(clock) as here:
        lease = here.client.lease(ttl=TTL_S)
        for _ in range(2):
            async with lease:
                await here.client.put("z", "", lease=lease)
                await here.pass_time(2 * TTL_S)
                assert await here.keys() == [b"z"]
            await here.pass_time(2 * TTL_S)
            assert not lease.lost


@pytest.mark.parametrize("keys", [[b"z"], [b"a", b"z"]])
def test_another_client_takes_over_a_lease_by_its_id(keys):
    @virtual_time
    async def check(clock):
        async with holding(clock) as here, client_of(here.cluster, clock, seed=2) as other:
            lease = here.client.lease(ttl=TTL_S, near="z")
            await lease.grant(renew=False)
            for key in keys:
                await here.client.put(key, "", lease=lease)
            await here.pass_time(TTL_S * 0.8)
            async with other.lease(4 * TTL_S, id=lease.id) as taken:
                await here.pass_time(5 * TTL_S)
                assert await here.keys() == keys and not taken.lost
            assert await here.keys() == []

    check()


@pytest.mark.scaled
@pytest.mark.parametrize("turns", range(5, 120, 8))
def test_later_keys_of_a_shard_are_renewed_after_a_put_is_cancelled_at_any_point(turns):
    @virtual_time
    async def check(clock):
        async with holding(clock) as here, here.client.lease(ttl=TTL_S) as lease:
            await here.pass_time(0.5)
            putting = asyncio.create_task(here.client.put("z", "", lease=lease))
            await after_turns(turns, next_turn)
            putting.cancel()
            await here.pass_time(0.1)
            assert await lease.renew()
            await here.client.put("z", "", lease=lease.id)
            await here.pass_time(2 * TTL_S)
            assert await here.keys() == [b"z"] and not lease.lost

    check()


@pytest.mark.parametrize("shard", [1, 2])
def test_a_first_put_into_a_shard_keeps_its_timeout_and_loses_no_lease(shard):
    @virtual_time
    async def check(clock):
        async with holding(clock) as here, here.client.lease(ttl=TTL_S) as lease:
            await here.pass_time(0.5)
            away, began = here.cluster.node.groups.pop(shard), clock.now()
            with pytest.raises(OstrakaError):
                await here.client.put("z", "", lease=lease, timeout=0.3)
            assert clock.now() - began < 0.4
            await here.pass_time(2 * TTL_S * (shard == 2))
            here.cluster.node.groups[shard] = away
            assert not lease.lost

    check()
