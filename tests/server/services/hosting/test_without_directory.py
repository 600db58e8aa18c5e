"""A running node that has lost its directory keeps its replicas, and keeps little in memory. It does not start so."""

from math import inf
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ostraka_server.replica.disk.files_in_use import FilesInUse, Loss
from ostraka_server.replica.disk.store import DamagedStore, FileLost, MemoryFactory, Store
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.hosting.lost_files import LostFiles
from tests.rigs.clocks import virtual_time
from tests.rigs.node.hosted import NEW, HostedNode
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.script import Script

NOTICED_S = 2.0


def without_directory(factory):
    factory.connect = Mock(side_effect=FileLost("the directory was deleted or moved"))
    return factory


@virtual_time
async def test_a_node_does_not_start_with_an_empty_store_in_place_of_a_lost_one(clock):
    node = HostedNode(clock)
    node.disk.store = lambda group: without_directory(MemoryFactory())
    with pytest.raises(FileLost):
        await node.start()


@virtual_time
async def test_a_running_node_adds_a_replica_without_a_file(clock):
    node = await HostedNode.started(clock)
    node.disk.store = lambda group: without_directory(MemoryFactory())
    await node.replicas.add(NEW, epoch=0, base=0)
    assert node.child.store.state() is None
    await node.kill()


@virtual_time
async def test_a_damaged_store_that_cannot_be_created_again_does_not_stop_the_node(clock, monkeypatch):
    node = await HostedNode.started(clock)
    await node.call(put())
    await node.parent.flusher.flush()
    await node.kill()

    monkeypatch.setattr(MemoryFactory, "thresholds", MemoryFactory.thresholds._replace(verified_bytes=0))
    monkeypatch.setattr(MemoryFactory, "set_aside", without_directory)
    monkeypatch.setattr(Store, "verify", Mock(side_effect=DamagedStore("store", "a checksum is wrong")))
    await node.start()
    await node.until(lambda: not node.parent.group.is_verifying)
    assert node.parent.group.stats.damaged_stores == 1
    await node.kill()


@virtual_time
async def test_a_log_in_memory_is_kept_short_and_is_not_held_for_a_copy(clock):
    node = await HostedNode.started(clock)
    limit_log = node.parent.flusher.limit_log = Mock(wraps=node.parent.flusher.limit_log)

    for is_in_memory in (False, True):
        node.disk.files.is_log_in_memory = is_in_memory
        await clock.sleep(NOTICED_S)
        assert (limit_log.call_args.args[0] < inf) == is_in_memory
        assert node.parent.supports_copies != is_in_memory
    await node.kill()


def test_a_deposed_leader_abandons_its_writes_before_a_volatile_vote_can_decide_them():
    leader = Script()
    leader.lead(followers=(2, 3))
    group = leader.group
    files = FilesInUse()
    files.lost[Path("data/log/1.segment")] = Loss.MISSING
    driver = SimpleNamespace(groups={group.id: group}, for_each_group=lambda visit: visit(group))
    roster = SimpleNamespace(own=SimpleNamespace(name=group.voters[1]), names={})
    clock = SimpleNamespace(now=lambda: leader.now)
    lost_files = LostFiles(files, driver, roster, NoticeBoard(clock), clock)

    group.submit(call := RecordedCall(put()))
    leader.turn()
    lost_files.check()
    assert not call.replies, "the other two replicas are a durable quorum"

    leader.deposed()
    assert call.reply.HasField("error") and not call.reply.error.detail.surely_not_done
