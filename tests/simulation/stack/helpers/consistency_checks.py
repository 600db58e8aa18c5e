"""Corrupts the replicas of a simulated cluster, and runs consistency checks."""

import asyncio
from dataclasses import replace

from ostraka.backup._replica_checks import ShardCheck, check_shards
from ostraka.v1.check_pb2 import ComparedReplica
from ostraka_server.base.config import Check, Placement, Store
from ostraka_server.replica.disk.store.layout import read_ledger
from tests.server.stored_rows import overwrite
from tests.simulation.stack.simulator import cluster as simulated
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, Scenario
from tests.simulation.stack.simulator.host import Host
from tests.simulation.trace import Trace

KEYS = [b"key%02d" % number for number in range(40)]
ON_DEMAND = Check(interval_ms=0)
ALERT_ONLY = Check(interval_ms=0, repair=False)


def run(scenario: Scenario, check: Check = ON_DEMAND, **options) -> Trace:
    """Run a scenario on a cluster whose first shard has three voters, and `KEYS` in their stores."""

    async def filled(cluster: Cluster) -> None:
        client = cluster.client()
        await cluster.until(lambda: len(cluster.voters(1)) == 3 and not cluster.misplaced(), 20.0)
        await asyncio.gather(*(client.put(key, b"value") for key in KEYS))
        await flushed(cluster)
        await scenario(cluster)

    store, limits = Store(flush_interval_ms=200), replace(LIMITS, bite_rows=4)
    return simulated.run(filled, check=check, store=store, limits=limits, placement=Placement(replicas=3), **options)


async def flushed(cluster: Cluster, group: int = 1) -> None:
    await cluster.until(
        lambda: (
            cluster.is_caught_up(group) and not any(each.machine.unflushed_entries for each in cluster.groups(group))
        ),
        10,
    )


def corrupt(cluster: Cluster, host: Host, key: bytes = KEYS[25], value: bytes = b"wrong", group: int = 1) -> None:
    tamper(cluster, host, key, lambda row: row._replace(value=value), group)


def tamper(cluster: Cluster, host: Host, key: bytes, change, group: int = 1) -> None:
    """Change a row in a store, with valid checksums. The row cache keeps the correct row."""
    cluster.watch.expects_divergence = True
    hosted = host.up.replicas.hosted[group]
    overwrite(hosted.store._writer, key, change(hosted.group.machine.get(key)))
    hosted.store._transactions.ledger = read_ledger(hosted.store._writer, "store")
    hosted.store.checkpoint()


def state(host: Host, group: int = 1):
    return host.up.replicas.digest_checks[group]


def findings(check: ShardCheck) -> dict[str, str]:
    """Return the finding of each replica that is not consistent."""
    names = {node: ComparedReplica.Finding.Name(each.finding) for node, each in check.replicas.items()}
    return {node: name for node, name in names.items() if name != "CONSISTENT"}


async def check(cluster: Cluster, shard: int = 1, *, read_values: bool = True) -> ShardCheck:
    (result,) = await check_shards(cluster.client(), shard, read_values=read_values)
    return result
