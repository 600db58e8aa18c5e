"""Lets a small simulated shard copy its child's keys before a split, as a large one does."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ostraka_server.replica.disk.store.layout import Thresholds
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.violation import Violation

CHILD_GROUP = 2


def treat_as_large(host: Host, group: int = FIRST_GROUP, *, is_large: bool = True) -> None:
    """Decide whether a running replica prepares a copy for its next split. A restart resets that."""
    if host.serves and group in host.up.replicas.hosted:
        factory = host.up.replicas.hosted[group].files.factory
        size = 0 if is_large else Thresholds().unprepared_bytes
        factory.thresholds = factory.thresholds._replace(unprepared_bytes=size)


def has_copy(host: Host, group: int = FIRST_GROUP) -> bool:
    """Return whether a replica has begun a copy, and has not removed its files yet."""
    hosted = host.up.replicas.hosted.get(group) if host.serves else None
    return hosted is not None and hosted.splits.prepared_child is not None


def resign(host: Host, group: int) -> None:
    """Make a leader step down, which causes an election."""
    process = host.process
    assert process is not None

    async def step_down() -> None:
        if (hosted := host.up.replicas.hosted.get(group)) is not None:
            hosted.group.replica.resign(process.clock.now())
            hosted.wake()

    process.start(step_down())


@asynccontextmanager
async def large_shard(cluster: Cluster, copy_s: float) -> AsyncIterator[list[float]]:
    """Make a copy of the first shard take `copy_s`, keep writing to it, and provide the durations of the writes.

    The block must split the shard at "m". Raises Violation if a store of the child then lacks an acknowledged write.
    """
    client = cluster.client(timeout=60)
    await client.put_many({"a": "", "z": ""})
    await cluster.sleep(1.0)
    for host in cluster.nodes:
        treat_as_large(host)
        host.disk.seconds_per_byte = copy_s / host.up.replicas.hosted[FIRST_GROUP].store_bytes

    durations: list[float] = []
    has_ended = False

    async def write() -> None:
        while not has_ended:
            began = cluster.now
            await client.put(f"z/{len(durations)}", bytes(1000))
            durations.append(cluster.now - began)
            await cluster.sleep(copy_s / 40)

    writing = asyncio.create_task(write())
    yield durations
    await cluster.until(lambda: sum(each.has_own_store for each in cluster.groups(CHILD_GROUP)) == 3, 200.0)
    has_ended = True
    await writing

    await cluster.sleep(2.0)
    for host in cluster.nodes:
        stored, _ = host.up.replicas.hosted[CHILD_GROUP].store.count(b"z/", None)
        if stored != len(durations):
            raise Violation("P6", f"the child's store on {host.name} has {stored} of {len(durations)} written keys")
        assert not has_copy(host)
