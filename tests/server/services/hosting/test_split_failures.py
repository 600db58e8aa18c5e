"""Splits that coincide with snapshots, shutdowns, damage or a lack of disk space."""

import asyncio
import re

import pytest

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.calls.errors import as_reply
from ostraka_server.replica.disk.store.factory import PAGE_BYTES
from ostraka_server.replica.shard.snapshots.messages import Chunk, OfferSnapshot
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.rules.machine import Machine
from ostraka_server.services.cluster.splitter import Splitter
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.disk import Disk
from tests.rigs.node.hosted import CONFIG, NEW, HostedNode
from tests.server.replica.disk.store.closing import closed_stores  # noqa: F401  # It is an autouse fixture.
from tests.server.replica.disk.store.split_stores import KEYS, delete_all_outside, filled, keys_in
from tests.server.replica.driver.idle_groups import IdleGroups
from tests.server.replica.shard.calls import get, put
from tests.server.rules.machine.bases import DictBase
from tests.server.rules.machine.commands import puts
from tests.server.services.hosting.files import started_on_files
from tests.server.services.hosting.progress import lose, received


@pytest.mark.deep
def test_incoming_snapshot_does_not_corrupt_the_copy(tmp_path):
    @virtual_time
    async def check(clock):
        node = await started_on_files(clock, tmp_path)
        for number in range(200):
            await node.call(put(b"z%03d" % number, bytes(200)))
        storing, copying = node.disk.runners["store"].gate, node.copying.gate
        storing.clear()  # Delay the flush of the split, so that the child is open without a state.
        node.parent.group.proposer.split(NEW, b"m")
        await node.until(lambda: NEW in node.replicas.hosted)
        child = node.child
        me, ballot = child.group.replica.id, child.group.replica.ballot
        (child_shard,) = node.parent.group.machine.key_range.children
        # The child has requested this snapshot.
        child.sink.receive(me, OfferSnapshot(ballot, child_shard.slot, 1 << 20, bytes(32)))
        await turns()
        child.sink.receive(me, Chunk(ballot, bytes(32), 0, b"\xee" * 8192))
        await turns()
        copying.clear()
        storing.set()
        # The child starts from its parent's store, which is being copied.
        await node.until(lambda: child.group.has_state)
        # This is the chunk that could corrupt the copy.
        child.sink.receive(me, Chunk(ballot, bytes(32), 8192, b"\xee" * 8192))
        await turns()
        copying.set()
        await clock.sleep(3.0)
        assert node.parent.group.has_state and child.group.has_state
        await node.kill()

    check()


@pytest.mark.deep
def test_node_stopped_during_the_copy_has_all_keys_after_a_restart(tmp_path):
    @virtual_time
    async def check(clock):
        node = await started_on_files(clock, tmp_path)
        await node.call(put(b"y", b"before"))
        node.copying.gate.clear()
        await node.split()
        await node.call(put(b"z", b"after"))
        await node.kill()
        await node.replicas.close()
        node = await HostedNode.started(clock, node.disk)
        assert [(await node.call(get(key))).get.kv.value for key in (b"y", b"z")] == [b"before", b"after"]
        await node.kill()

    check()


@virtual_time
async def test_earlier_snapshot_is_not_overwritten_by_the_state_at_the_split(clock):
    node = await HostedNode.started(clock)
    storing = node.disk.runners["store"].gate
    storing.clear()
    node.parent.group.proposer.split(NEW, b"m")
    await node.until(lambda: NEW in node.replicas.hosted)
    async with node.child.flusher.idle():
        storing.set()
        await clock.sleep(1.0)
        (child_shard,) = node.parent.group.machine.key_range.children
        later = EMPTY_STATE._replace(applied_slot=child_shard.slot + 5)
        node.child.group.install(Machine(DictBase(), later, group=NEW), clock.now())
    await clock.sleep(1.0)
    assert node.child.group.machine.applied_slot >= child_shard.slot + 5
    await node.kill()


@virtual_time
async def test_child_snapshot_from_before_its_first_flush_is_installed(clock):
    node = await HostedNode.started(clock)
    await node.split()
    await node.until(lambda: node.child.has_own_store)
    # The image still has the parent's records, which could make the child wait for its own store.
    image, slot = received(node.child)
    await lose(node, node.child)
    installing = asyncio.create_task(node.child.rebuilder.install(image, slot))
    await node.until(installing.done)
    await node.kill()


@pytest.mark.parametrize(("start", "end", "left"), [(b"c", b"m", [b"c", b"c\0", b"l\xff"]), (b"", b"", KEYS)])
def test_rows_outside_the_key_range_are_deleted_and_those_inside_are_kept(start, end, left):
    store = filled()
    delete_all_outside(store, start, end)
    assert keys_in(store) == left


async def request_split(node, clock, at):
    replicas = node.replicas
    splitter = Splitter(CONFIG, replicas.hosted, replicas.local.table, replicas.splits, lambda group: NEW, clock)
    running = asyncio.create_task(splitter.run())
    try:
        return await as_reply(splitter.split(FIRST_GROUP, at, clock.now() + 5))
    finally:
        running.cancel()


def test_split_without_disk_space_for_the_copy_is_rejected_and_writes_continue(monkeypatch):
    needed = CONFIG.limits.disk_reserve_bytes + CONFIG.log.segment_bytes
    monkeypatch.setattr(Disk, "free_bytes", needed + 1000)

    @virtual_time
    async def check(clock):
        node = await HostedNode.started(clock)
        rejection = await request_split(node, clock, b"m")
        assert "free some space" in rejection.error.message
        assert not (await node.call(put(b"z", b""))).HasField("error")
        assert list(node.replicas.hosted) == [SYSTEM_GROUP, FIRST_GROUP]
        await node.kill()

    check()


@pytest.mark.deep
@virtual_time
async def test_inherited_history_does_not_count_as_load_of_the_child(clock):
    node = await HostedNode.started(clock)
    await node.call(puts(*((b"%04d" % number, b"") for number in range(4000))))
    await clock.sleep(60.0)
    storing = node.disk.runners["store"].gate
    storing.clear()
    node.parent.group.proposer.split(NEW, b"2000")
    await node.until(lambda: NEW in node.replicas.hosted)
    await clock.sleep(0.05)
    node.child.load.measure()  # `Splitter.run` does this periodically.
    storing.set()
    await node.until(lambda: node.child.has_own_store)
    await clock.sleep(2.0)
    node.child.load.measure()
    assert node.child.load.writes_per_s < 1
    await node.kill()


@virtual_time
async def test_idle_leaders_are_not_stepped(clock):
    rest = IdleGroups(clock)
    await rest.lead()
    for _ in range(40):
        await clock.sleep(0.25)
        rest.acknowledge()
        rest.sent = []
    assert rest.stepped == []
    await rest.rig.stop()


@pytest.mark.deep
def test_damage_found_while_searching_for_the_middle_loses_only_the_store(tmp_path):
    @virtual_time
    async def check(clock):
        node = await started_on_files(clock, tmp_path)
        for number in range(300):
            await node.call(put(b"z%03d" % number, bytes(200)))
        await node.parent.flusher.flush()
        node.parent.store.checkpoint()
        path = tmp_path / f"group-{FIRST_GROUP}.db"
        with path.open("r+b") as file:
            for found in re.finditer(b"z100", file.read()):  # The search reads only the index, and not the rows.
                file.seek(found.start() // PAGE_BYTES * PAGE_BYTES)
                file.write(b"\xee" * PAGE_BYTES)
        node.parent.store._reader.execute("PRAGMA shrink_memory")
        rejection = await request_split(node, clock, None)
        assert rejection.error.detail.surely_not_done
        assert not node.parent.group.has_state
        await node.kill()

    check()
