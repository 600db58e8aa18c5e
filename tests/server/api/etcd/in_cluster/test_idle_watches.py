"""A compaction that overtakes a feed ends only the watches that have missed an event, in every API."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest

from ostraka.txn import Put
from ostraka_server.base.config import Placement
from ostraka_server.replica.shard.group_calls import GroupCalls
from ostraka_server.replica.shard.watches.buffer import ChangeBuffers
from ostraka_server.rules.machine.mvcc import deleting
from tests.simulation.stack.checkers.lineages import Keys
from tests.simulation.stack.checkers.watches import Watched
from tests.simulation.stack.helpers.etcd_streams import Port, WatchStream, enabled
from tests.simulation.stack.helpers.placement import outsiders
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.workloads.watch_rpc import WatchRpc

pytestmark = pytest.mark.simulation

IDLE = b"a", b"m3 absent", b"z"


@pytest.mark.deep
@pytest.mark.parametrize("size", [1, pytest.param(4, marks=pytest.mark.deep, id="no local replica")])
@pytest.mark.parametrize("cause", ["large delete", "eviction"])
def test_a_cleanup_cancels_only_the_watch_of_a_deleted_key(monkeypatch, cause, size):
    if cause == "eviction":
        monkeypatch.setattr("ostraka_server.services.hosting.replicas.ChangeBuffers", partial(ChangeBuffers, 1))
    else:
        monkeypatch.setattr(deleting, "STEP_KEYS", 4)

    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        await client.put_many({f"e/m{number}": "" for number in range(10)})
        host = cluster.nodes[0] if size == 1 else outsiders(cluster, (await client.etcd_status()).shard)[0]
        port = Port(cluster, host)
        stream = WatchStream(port)
        for key in IDLE:
            await stream.create(key)
        await stream.create(b"m", range_end=b"n", filters=["NODELETE"])
        missing = (await stream.create(b"m5")).watch_id
        rpc = WatchRpc(host, Watched(Keys(b"e/z", b"e/z\0")))

        async with client.watch(b"e/m3 absent") as watch:
            await cluster.sleep(0.5)
            with delayed_requests(cluster):
                await client.put("e/other", "")
                await client.delete(prefix="e/m")
                await port.call("Compact", revision=(await client.put("e/other", "")).revision)
                await cluster.sleep(0.2)
            assert (await stream.cancellation(missing)).compact_revision

            revision = (await client.txn(then=[Put(b"e/" + key, "") for key in IDLE])).revision
            assert (await watch.poll(5)).revision == revision

        await stream.progress()
        assert [stream.revisions(each) for each in range(missing)] == [[revision]] * missing
        await cluster.until(lambda: bool(rpc.take()), 5)
        rpc.close()

    run(scenario, size=size, placement=Placement(replicas=3))


@contextmanager
def delayed_requests(cluster: Cluster) -> Iterator[None]:
    """Hold back the new requests for changes at all replicas until the end of the context."""
    held = []
    with patch.object(GroupCalls, "_serve_changes", lambda calls, call: held.append((calls, call))):
        yield
    for calls, call in held:
        host = next(
            host for host in cluster.nodes if any(each.calls is calls for each in host.up.replicas.groups.values())
        )
        host.process.call(calls._serve_changes, call)
