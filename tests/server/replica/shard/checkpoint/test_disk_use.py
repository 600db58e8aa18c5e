"""An idle node returns the space of deleted, compacted and split-off keys to the file system within a minute."""

import pytest

from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.rigs.clocks import virtual_time
from tests.rigs.node.hosted import NEW
from tests.server.replica.disk.store.closing import closed_stores  # noqa: F401  # It is an autouse fixture.
from tests.server.replica.shard.calls import get, put
from tests.server.rules.machine.commands import compact, delete
from tests.server.services.hosting.files import started_on_files

VALUE = bytes(10_000)
KEYS = [b"%c%03d" % (letter, number) for letter in b"az" for number in range(150)]
DATA_BYTES = len(KEYS) * len(VALUE)


async def loaded(clock, directory):
    node = await started_on_files(clock, directory)
    for key in KEYS:
        await node.call(put(key, VALUE))
    await node.parent.flusher.flush()
    return node


@pytest.mark.deep
def test_space_is_returned_after_a_delete_and_a_compaction(tmp_path):
    @virtual_time
    async def check(clock):
        node = await loaded(clock, tmp_path)
        await node.call(delete(b"a", b"zz"))
        await node.parent.flusher.flush()
        assert node.disk.store(FIRST_GROUP).size > DATA_BYTES
        await node.call(put(b"later", b""))  # A compaction keeps the versions that ended at its own revision.
        await node.call(compact(node.parent.group.machine.revision))
        await clock.sleep(20.0)
        assert node.disk.store(FIRST_GROUP).size < DATA_BYTES / 10
        await node.kill()

    check()


@pytest.mark.deep
def test_both_shards_return_the_space_of_the_other_half_after_a_split(tmp_path):
    @virtual_time
    async def check(clock):
        node = await loaded(clock, tmp_path)
        await node.split(b"m")
        await clock.sleep(20.0)
        assert max(node.disk.store(group).size for group in (FIRST_GROUP, NEW)) < 0.6 * DATA_BYTES
        assert [(await node.call(get(key))).get.kv.value for key in (KEYS[0], KEYS[-1])] == [VALUE, VALUE]
        await node.kill()

    check()
