"""Scripted runs in which a replica is deleted at an awkward time. Each takes a seed, and exposes seeded bugs.

All have four nodes, so each shard has one node without a replica. Replicas move only on request.
"""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial, wraps
from typing import Any

from ostraka_server.base.config import Placement, Store
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.helpers.placement import move, must, outsiders, settled, sharded
from tests.simulation.stack.simulator.cluster import LOG, Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.host import Host

PARENT = FIRST_GROUP
SLOW_COPY = 4000.0
"""This slowness makes the copy of a child shard's store take seconds."""

type Script = Callable[[Cluster, SimulatedClient, Host, Host], Coroutine[Any, Any, None]]
"""Gets a follower of the first shard, and the node that has no replica of it."""


def _scripted(**settings: Any) -> Callable[[Script], Callable[[int], None]]:
    async def scenario(script: Script, cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        await client.put_many({"a": "in the parent", "z": "in the child"})
        follower = next(host for host in cluster.voters(PARENT) if host is not cluster.must_lead)
        await script(cluster, client, follower, outsiders(cluster, PARENT)[0])
        await settled(cluster, client)
        await must(cluster, "all replicas are level", lambda: all(map(cluster.is_caught_up, cluster.watch.groups)))
        assert [(await client.get(key)).value for key in "az"] == [b"in the parent", b"in the child"]

    def decorate(script: Script) -> Callable[[int], None]:
        @wraps(script)
        def run_seed(seed: int) -> None:
            run(partial(scenario, script), seed=seed, size=4, placement=Placement(replicas=3), **settings)

        return run_seed

    return decorate


async def _move_the_child(cluster: Cluster, client: SimulatedClient, source: Host, target: Host) -> int:
    child = (await client.split("m")).shard
    await move(cluster, client, child, source, target)
    await must(cluster, "the child is deleted", lambda: not cluster.misplaced())
    return child


@_scripted()
async def slow_election(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """The next epoch takes long to decide its first entry, so its voters report the epoch before it is safe."""
    others = [host for host in cluster.nodes if host is not follower]
    for host in others:
        host.disk.slowness["log"] = 300.0
    await move(cluster, client, PARENT, follower, outsider)
    for host in others:
        host.disk.slowness.clear()


@_scripted()
async def restart_and_return(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """A node loses power after it has deleted a replica, and then gets the shard back."""
    await move(cluster, client, PARENT, follower, outsider)
    await settled(cluster, client)
    follower.kill(power_loss=True)
    follower.start()
    await settled(cluster, client)
    await move(cluster, client, PARENT, outsider, follower)


@_scripted()
async def missed_seal(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """A node is down during the seal, and learns from a notice that it must delete its replica."""
    follower.kill()
    await move(cluster, client, PARENT, follower, outsider)
    follower.on_serve = lambda: setattr(follower.up.replicas.driver, "receive", lambda *messages: None)
    follower.start()  # It receives notices, but cannot fetch the seal.
    await must(cluster, "the replica is deleted", lambda: PARENT not in follower.stores)
    del follower.up.replicas.driver.receive


@_scripted()
async def replayed_split(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """A node rebuilds the parent from its log, and applies the split again after it has deleted the child."""
    await _move_the_child(cluster, client, follower, outsider)
    follower.kill()
    follower.lose_store(PARENT)
    follower.start()
    await must(cluster, "the parent is rebuilt", lambda: follower.whole and cluster.is_caught_up(PARENT))


@_scripted(log=replace(LOG, retain_entries=2), store=Store(flush_interval_ms=50))
async def snapshot_of_the_parent(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """A node receives a snapshot of the parent after it has deleted the child."""
    await _move_the_child(cluster, client, follower, outsider)
    behind = follower.up.group.replica.decided_through
    follower.kill()
    await cluster.write_until_truncated(client, "b", "", beyond=behind + 10)  # It may have accepted further entries.
    follower.start()


@_scripted()
async def parent_leaves_during_the_copy(
    cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host
) -> None:
    """The parent moves away from a node on which the child still uses the parent's store."""
    await _split_slowly(cluster, client, follower)
    await move(cluster, client, PARENT, follower, outsider)


@_scripted()
async def seal_during_the_copies(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """The parent is asked to move while a quorum of the child still uses the parent's stores."""
    await _split_slowly(cluster, client, *(host for host in cluster.voters(PARENT) if host is not cluster.must_lead))
    await move(cluster, client, PARENT, follower, outsider)


@_scripted()
async def parent_follows_its_child(cluster: Cluster, client: SimulatedClient, follower: Host, outsider: Host) -> None:
    """The parent moves when only a minority of its voters has the child: one has deleted it, and one is down."""
    await _move_the_child(cluster, client, follower, outsider)
    down = next(host for host in cluster.voters(PARENT) if host not in (follower, cluster.must_lead))
    down.kill()
    await cluster.sleep(4.0)  # Its notices expire.
    await move(cluster, client, PARENT, down, outsider)
    down.start()


async def _split_slowly(cluster: Cluster, client: SimulatedClient, *slow: Host) -> None:
    for host in slow:
        host.disk.slowness["snapshot"] = SLOW_COPY
    await client.split("m")
    await cluster.sleep(0.1)
    for host in slow:
        host.disk.slowness.clear()
