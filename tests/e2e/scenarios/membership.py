"""Replaces every node of a cluster in turn through the command line: one dead, one wiped and one running.

Half of the callers use the SDK of the latest release, and half use today's. They are configured with the original
nodes only, and run throughout. Every call must succeed. The callers check that nothing is lost, that their history is
linearizable, that cross-shard transactions are atomic and that lock tokens increase (see `workloads/caller.py`).
`python -m tests.e2e replace-nodes` runs the full size.
"""

import asyncio
import filecmp
import json
import shutil
from itertools import count
from time import perf_counter

from ostraka_cli.common.exits import Exit
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import configured, until
from tests.e2e.scenarios.real_data import write_cities
from tests.e2e.scenarios.upgrade import FEATURES, callers_of_both_releases, replicas_agree
from tests.upgrade import releases

SETTINGS = "[placement]\nremoved_linger_ms = 2000\n"
REMOVED = "was removed from the cluster"
WAIT = "--wait-timeout=120"
SHARDS = 3
"""The callers of each SDK split one shard between their accounts."""


class Operator:
    """Administers a cluster with today's command line."""

    def __init__(self, cluster):
        self._cluster = cluster

    async def run(self, *arguments):
        """Run a command, which must succeed, and return its output."""
        tls = [f"--ca={self._cluster.ca}"] if self._cluster.ca else []
        endpoints = ",".join(self._cluster.endpoints)
        return await asyncio.to_thread(output, OSTRAKA, f"--endpoints={endpoints}", *tls, *arguments)

    async def admit(self, member, *command):
        """Wait until `member` is pending, and then run `ostraka node` with `command` to its completion."""

        async def is_pending():
            assert not member.has_exited, f"{member.name} exited with {member.wait()}"
            return f"ostraka node {command[0]}" in member.log_text()

        await until(is_pending, f"{member.name} logs the command that admits it")
        assert json.loads(await self.run("node", *command, WAIT, "--json"))["complete"]

    async def voters(self):
        """Return the names of the voters, which must be the same in all shards."""
        shards = json.loads(await self.run("shards", "--json"))["shards"]
        (names,) = {frozenset(shard["replica_nodes"]) for shard in shards}
        return names

    async def load_cities(self, records_max):
        """Load real records, and return their number."""
        records = write_cities(self._cluster.directory / "cities.jsonl", records_max)
        await self.run("load", str(self._cluster.directory / "cities.jsonl"))
        return records

    async def check_cities(self):
        """Check that a dump equals the records that were loaded."""
        loaded, dumped = (self._cluster.directory / name for name in ("cities.jsonl", "dump.jsonl"))
        await self.run("dump", "--prefix=city/", str(dumped))
        assert filecmp.cmp(loaded, dumped, shallow=False), f"{dumped} differs from {loaded}"


async def exits_as_removed(member):
    """Wait until a node has exited because it was removed."""

    async def has_exited():
        return member.has_exited

    await until(has_exited, f"the removed node {member.name} exits")
    assert member.wait() == Exit.REFUSED
    assert REMOVED in member.log_text().splitlines()[-1]


async def replace_every_node(directory, rounds, callers, records_max=None, pause_s=0.0, *, timed=False):
    """Replace all three nodes `rounds` times, and return figures. Raises AssertionError if a check fails."""
    directory.mkdir()
    old_release = releases.install(releases.wheel(releases.PREVIOUS), directory / "old")
    reports, durations_s = [], []
    with configured(directory / "cluster", settings=SETTINGS) as cluster:
        cluster.start()
        operator, replacements = Operator(cluster), _Replacements(cluster)
        async with cluster.client() as client:
            await cluster.until_ready(client)
            records = await operator.load_cities(records_max)
            async with callers_of_both_releases(cluster, "load", callers, old_release, reports, pause_s, timed=timed):
                await until(lambda: _is_split(client), "the callers have split their shards", 60)
                for _ in range(rounds):
                    dead, wiped, running = cluster.members
                    for replace, name in (
                        (replacements.of_dead, dead),
                        (replacements.of_wiped, wiped),
                        (replacements.of_running, running),
                    ):
                        began = perf_counter()
                        await replace(name)
                        durations_s.append(round(perf_counter() - began, 1))
                        await cluster.until_ready(client)
                        assert await operator.voters() == set(cluster.members)
            await replicas_agree(cluster, client)
        await operator.check_cities()
    assert all(set(each["completed"]) == FEATURES for each in reports), reports
    return {
        "records": records,
        "replacements s": durations_s,
        "calls": sum(each["calls"] for each in reports),
        "slowest call s": max(each["slowest s"] for each in reports),
    }


async def _is_split(client):
    return len((await client.shards()).shards) == SHARDS


class _Replacements:
    """The three ways to replace a node. Each new node has new ports, so that no original address works in the end."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._operator = Operator(cluster)
        self._names = (f"n{number}" for number in count(len(cluster.members) + 1))

    async def of_dead(self, name):
        self._cluster.retire(name).kill()
        new = self._join(next(self._names))
        await self._operator.admit(new, "replace", name, new.name)

    async def of_wiped(self, name):
        old = self._cluster.retire(name)
        old.kill()
        shutil.rmtree(old.node.directory)
        await self._operator.admit(self._join(name), "replace", name)

    async def of_running(self, name):
        new = self._join(next(self._names))
        await self._operator.admit(new, "replace", name, new.name)
        await exits_as_removed(self._cluster.retire(name))

    def _join(self, name):
        return self._cluster.join(name, through=next(iter(self._cluster)))
