"""Grows a cluster from three nodes to six and shrinks it back, through the command line and under load.

Half of the callers use the SDK of the latest release, and half use today's. Every call must succeed, and the callers
check their histories (see `workloads/caller.py`). `python -m tests.e2e grow-shrink` runs the full size.
"""

from collections import Counter
from itertools import count

from tests.e2e.harness import configured, until
from tests.e2e.scenarios.membership import WAIT, Operator, exits_as_removed
from tests.e2e.scenarios.upgrade import FEATURES, callers_of_both_releases, replicas_agree
from tests.upgrade import releases

FACTOR = 3
SETTINGS = "[placement]\nstable_after_ms = 0\nremoved_linger_ms = 2000\n"
SHARDS = 4
"""One split divides the real records, and the callers of each SDK split one shard between their accounts."""
PLACEMENT_S_MAX = 120


async def voters_by_shard(client):
    """Return the names of each shard's voters."""
    return {shard.shard: set(shard.replica_nodes) for shard in (await client.shards()).shards}


def stored_shards(member):
    """Return the shards of which a node has a store on its disk."""
    return {int(file.stem.removeprefix("group-")) for file in member.node.data.glob("group-*.db")} - {0}


async def until_placed(cluster, client, shards):
    """Wait until each shard has three voters among the cluster's nodes, and exactly those nodes have its store."""

    async def is_placed():
        report = await client.nodes()
        voters = {each.shard: set(each.voters) for each in report.shards if each.shard}
        return (
            report.settled
            and len(voters) == shards
            and all(len(names) == FACTOR and names <= cluster.members.keys() for names in voters.values())
            and all(stored_shards(node) == {each for each in voters if node.name in voters[each]} for node in cluster)
            and await voters_by_shard(client) == voters
        )

    await until(is_placed, f"{shards} shards have three replicas each on {sorted(cluster.members)}", PLACEMENT_S_MAX)


async def grow_and_shrink(directory, rounds, callers, records_max=None, pause_s=0.0, *, timed=False):
    """Add three nodes and remove the three oldest, `rounds` times. Return figures, or raise AssertionError."""

    async def is_split():
        return len(await voters_by_shard(client)) == SHARDS

    directory.mkdir()
    old_release = releases.install(releases.wheel(releases.PREVIOUS), directory / "old")
    reports, names = [], (f"n{number}" for number in count(4))
    with configured(directory / "cluster", settings=SETTINGS) as cluster:
        cluster.start()
        operator = Operator(cluster)
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.split("city/M")
            records = await operator.load_cities(records_max)
            async with callers_of_both_releases(cluster, "load", callers, old_release, reports, pause_s, timed=timed):
                await until(is_split, "the callers have split their shards", 60)
                for _ in range(rounds):
                    oldest = list(cluster.members)
                    for member in [cluster.join(next(names), through=cluster[name]) for name in oldest]:
                        await operator.admit(member, "add", member.name)
                    await until_placed(cluster, client, SHARDS)
                    replicas = Counter(name for each in (await voters_by_shard(client)).values() for name in each)
                    assert replicas == dict.fromkeys(cluster.members, SHARDS * FACTOR // 6)
                    await operator.run("node", "remove", *oldest, WAIT)
                    for name in oldest:
                        await exits_as_removed(cluster.retire(name))
                    await until_placed(cluster, client, SHARDS)
            await replicas_agree(cluster, client)
        await operator.check_cities()
    assert all(set(each["completed"]) == FEATURES for each in reports), reports
    return {
        "records": records,
        "nodes": sorted(cluster.members),
        "calls": sum(each["calls"] for each in reports),
        "slowest call s": max(each["slowest s"] for each in reports),
    }
