"""The SDK keeps a write's session in the shard that the node chooses as the write's anchor (rule X1)."""

from itertools import product

import pytest

from ostraka.errors import Fenced
from ostraka.txn import Delete, Get, Put, Txn, exists
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport

ONE_PER_SHARD = "a", "n", "z"

WRITES = {
    "empty transaction": lambda client, key, fence: client.txn(fence=fence),
    "empty nested transaction": lambda client, key, fence: client.txn(then=[Txn([])], fence=fence),
    "compare only": lambda client, key, fence: client.txn([exists(key)], fence=fence),
    "read only": lambda client, key, fence: client.txn(then=[Get(key)], fence=fence),
    "branch not taken": lambda client, key, fence: client.txn(otherwise=[Put(key, "")], fence=fence),
    "nested write": lambda client, key, fence: client.txn(then=[Txn([], then=[Delete(key)])], fence=fence),
    "put": lambda client, key, fence: client.put(key, "", fence=fence),
    "put with a ttl": lambda client, key, fence: client.put(key, "", ttl=60, fence=fence),
    "delete": lambda client, key, fence: client.delete(key, fence=fence),
    "delete of a range": lambda client, key, fence: client.delete(key, end="zz", fence=fence),
    "delete of an empty range": lambda client, key, fence: client.delete(key, end=key, fence=fence),
    "delete of everything": lambda client, key, fence: client.delete(everything=True, fence=fence),
}


@pytest.mark.scaled
@pytest.mark.parametrize("shape", WRITES)
def test_a_fenced_write_finds_its_session_wherever_its_lock_and_its_keys_are(shape):
    @virtual_time
    async def check(clock):
        for name, key in product(ONE_PER_SHARD, repeat=2):
            cluster = NodeTransport(clock)
            cluster.node.split(b"m", b"t")
            async with client_of(cluster, clock) as client:
                async with client.lock(name) as lock:
                    fence = name, lock.token
                    await WRITES[shape](client, key, fence)
                with pytest.raises(Fenced):
                    await WRITES[shape](client, key, fence)
                assert all(group.machine.sessions <= 1 for group in cluster.node.groups.values())

    check()
