"""The SDK and the command line in a cluster with several shards."""

import asyncio
from pathlib import Path

import pytest

from ostraka._protocol.position import Position
from ostraka._util.clock import BootClock
from ostraka.aio import Client
from ostraka.errors import Fenced, TooLarge
from ostraka.testing._devcluster.plan import plan
from ostraka.v1.common_pb2 import Position as Wire
from ostraka.v1.common_pb2 import Reason
from ostraka_cli.app import run as ostraka
from ostraka_cli.common.session import Session
from ostraka_cli.dev.command import environment
from tests.client.core.leases.holding import TTL_S, holding
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.stepped import ScriptedNode
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport
from tests.server.replica.shard.calls import whole_range
from tests.server.rules.machine.splitting import split_shard
from tests.simulation.stack.simulator.cluster import run


@pytest.mark.deep
def test_no_shard_begins_with_a_key_over_key_bytes_max():
    async def scenario(cluster):
        with pytest.raises(TooLarge):
            await cluster.client().split(b"k" * 5000)

    run(scenario)


@virtual_time
async def test_a_range_that_waits_for_its_read_index_survives_a_split(clock):
    rig = ScriptedNode(clock)
    rig.data.lead()
    replies = rig.submit(whole_range())
    rig.data.turn()
    split_shard(rig.data.group.machine, 2, b"m")
    rig.local.refresh()
    rig.data.acknowledge()
    await turns()
    assert Reason.INVALID not in [reply.error.detail.reason for reply in replies]


@virtual_time
async def test_an_unreachable_shard_does_not_affect_the_leases_of_another_shard(clock):
    async with holding(clock) as here:
        one, other = here.client.lease(ttl=TTL_S, near="a"), here.client.lease(ttl=TTL_S, near="z")
        await one.grant()
        await other.grant()
        here.cluster.node.groups.pop(1)
        await here.pass_time(3 * TTL_S)
        assert one.lost and not other.lost


@virtual_time
async def test_leases_and_locks_of_all_shards_are_listed(clock):
    async with holding(clock) as here, here.client.lock("z"), here.client.lock("a"):
        assert [lock.name for lock in await here.client.locks()] == [b"a", b"z"]
        assert len(await here.client.leases()) == 2


@virtual_time
async def test_compaction_succeeds_if_a_shard_has_had_no_new_write(clock):
    async with holding(clock) as here:
        await here.client.put("a", "1")
        await here.client.compact(await here.client.position())
        await here.client.put("z", "1")
        await here.client.compact(await here.client.position())


@virtual_time
async def test_a_fenced_delete_over_two_shards_deletes_all_while_the_lock_is_held_and_nothing_later(clock):
    async with holding(clock) as here:
        async with here.client.lock("b") as lock:
            await here.client.put("a", "1")
            await here.client.put("z", "1")
            assert (await here.client.delete("a", end="zz", fence=lock)).deleted == 2
            await here.client.put("z", "2", fence=lock)
            token = lock.token
        with pytest.raises(Fenced):
            await here.client.delete("a", end="zz", fence=("b", token))
        assert await here.keys() == [b"z"]


@pytest.mark.parametrize("end", ["renew", "revoke"])
def test_a_manual_renewal_or_revocation_applies_to_all_shards(end):
    @virtual_time
    async def check(clock):
        async with holding(clock) as here:
            lease = here.client.lease(ttl=TTL_S)
            await lease.grant(renew=False)
            await here.client.put("a", "1", lease=lease)
            await here.client.put("z", "1", lease=lease)
            await here.pass_time(TTL_S / 2)
            await getattr(lease, end)()
            await here.pass_time(TTL_S * 0.7 if end == "renew" else 0)
            assert await here.keys() == ([b"a", b"z"] if end == "renew" else [])

    check()


@virtual_time
async def test_keys_of_any_shard_are_put_with_the_id_of_a_lease(clock):
    async with holding(clock) as here, here.client.lease(ttl=TTL_S) as lease, client_of(here.cluster, clock) as other:
        await other.put("z", "1", lease=lease.id)


def test_a_truncated_or_altered_position_is_rejected():
    parts = [Wire.Part(start=start, revision=9) for start in (b"\0", b"m", b"t", b"x")]
    for text in (str(Position(Wire(parts=parts)))[:29], "@CgcKAQAQ4d0KCgcKAW0Q4NA1".upper()):
        with pytest.raises(ValueError, match="is not a valid position"):
            Position.parse(text)


def test_an_option_overrides_the_environment():
    assert environment({"OSTRAKA_SPLIT_AT": "z"}, plan(1, Path("x"), 7400), ["a"]) == {}
    assert environment({"OSTRAKA_SPLIT_AT": "z"}, plan(1, Path("x"), 7400)) == {"OSTRAKA_SPLIT_AT": "z"}


@pytest.mark.parametrize("command", [("split", "--shard"), ("transfer-leader",)])
def test_an_oversized_shard_number_is_not_an_internal_error(command):
    session = Session(connect=lambda *_: Client(ADDRESS, _transport=NodeTransport(BootClock())))
    assert ostraka((*command, str(1 << 64), *["n1"][: len(command) % 2]), session) != 70


@virtual_time
async def test_compaction_rejects_a_position_that_covers_only_some_keys(clock):
    async with holding(clock) as here:
        old = (await here.client.put("a", "1")).revision
        new = (await here.client.put("a", "2")).revision
        with pytest.raises(ValueError, match="does not cover the key"):
            await here.client.compact(Position.at(new, b"\0", b"m"))
        assert (await here.client.get("a", revision=old)).value == b"1"


@virtual_time
async def test_keys_are_sorted_by_version_however_large_their_values(clock):
    async with holding(clock) as here:
        for key in "abcxyza":
            await here.client.put(key, bytes(1_000_000))
        assert b"".join([kv.key async for kv in here.client.range(keys_only=True, sort_by="version")]) == b"bcxyza"


@pytest.mark.deep
@pytest.mark.parametrize("how", ["plain", "with a ttl", "fenced"])
def test_the_first_writes_of_a_client_succeed_on_both_sides_of_an_unknown_split(how):
    @virtual_time
    async def check(clock):
        async with (
            holding(clock) as here,
            client_of(here.cluster, clock, seed=2) as late,
            here.client.lock("u") as lock,
        ):
            await late.get("a")
            await clock.sleep(1.0)
            here.cluster.node.split(b"t", b"x")
            options = {"plain": {}, "with a ttl": {"ttl": 60}, "fenced": {"fence": lock}}[how]
            await asyncio.gather(*(late.put(key, "", **options) for key in "zv"))
            assert await late.count() == 2

    check()
