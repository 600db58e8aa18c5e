"""Runs in which a cluster loses a quorum and is recovered: `python -m tests.simulation.stack.scenarios.recovery`.

A recovery decides entries that no quorum has chosen, so the checkers of agreement do not apply. These take their place:

N1  Replicas that have gone through the same recoveries have the same state at each slot.
N2  A shard number never starts at two different keys, and a directory version never has two different contents.
N3  Afterwards, the shards cover every key once, and every key can be written.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random, SystemRandom
from typing import Any
from unittest.mock import patch

from ostraka.errors import ChangeRejected, OstrakaError, OutcomeUnknown, Retryable
from ostraka.txn import Put
from ostraka.v1.recovery_pb2 import RecoverRequest, RecoverResponse, RecoveryPlan
from ostraka_cli.cluster.recover import RECOVER
from ostraka_server.base.config import Check, Placement
from ostraka_server.base.values import Entry
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.epochs import Configuration
from ostraka_server.rules.membership.directory import Directory, NodeId, State
from ostraka_server.rules.membership.roster import UNKNOWN, Roster
from ostraka_server.services.hosting.replicas import Replicas
from tests.simulation.faults import Fault
from tests.simulation.stack.simulator import cluster as simulated
from tests.simulation.stack.simulator.cluster import Cluster, Scenario, SimulatedClient
from tests.simulation.stack.simulator.crash_trigger import ANYTHING
from tests.simulation.stack.simulator.host import Host
from tests.simulation.trace import Trace
from tests.simulation.violation import Violation

WITHIN_S = 40.0
LETTERS = "abcdefghijklmnopqrstuvwxyz"


class RecoveryWatch:
    """Takes the place of `watch.Watch` and of its `membership`, and checks N1 and N2."""

    def __init__(self, trace: Trace) -> None:
        self.membership = self
        self.distrusted: dict[str, None] = {}
        self.expects_divergence = False
        self.directory = UNKNOWN
        self._directories: dict[int, Directory] = {}
        self._configurations: dict[int, Configuration] = {}
        self._digests: dict[object, bytes] = {}
        self._starts: dict[int, bytes] = {}

    def state(self, node: NodeId) -> State | None:
        record = self.directory.node(node)
        return None if record is None else record.state

    def voters(self, group: int) -> frozenset[NodeId]:
        records = (self.directory.node(voter) for voter in self._configurations[group].voters)
        return frozenset(record.id for record in records if record is not None)

    @property
    def needed_voters(self) -> set[frozenset[NodeId]]:
        return {self.voters(group) for group in self._configurations}

    def groups_of(self, node: NodeId) -> list[int]:
        return [group for group in self._configurations if node in self.voters(group)]

    def opened(self, node: str, roster: Roster) -> None:
        roster.listeners.append(partial(self._adopted, roster))
        self._adopted(roster)

    def begins(self, node: str, replicas: Replicas) -> None:
        replicas.driver.for_each_group(self._follow)

    def _ignore(self, *event: object) -> None:
        """These events matter only to the checkers of agreement."""

    ends = synced = store_removed = store_struck = stopped_as_removed = _ignore

    def _adopted(self, roster: Roster) -> None:
        directory = roster.directory
        if directory.version and self._directories.setdefault(directory.version, directory) != directory:
            raise Violation("N2", f"version {directory.version} of the directory has two contents")
        self.directory = max(directory, self.directory, key=lambda each: each.version)

    def _follow(self, group: Group) -> None:
        applier: Any = group.applier
        applier._apply = partial(self._applied, applier._apply, group)

    def _applied(self, apply: Callable[[Entry], None], group: Group, entry: Entry) -> None:
        apply(entry)
        machine, configuration = group.machine, group.replica.configuration
        if self._digests.setdefault((group.id, entry.slot, *machine._history.gaps), machine.digest) != machine.digest:
            raise Violation("N1", f"the replicas of group {group.id} have two states at slot {entry.slot}")
        for child in machine.key_range.children:
            if self._starts.setdefault(child.group, child.start) != child.start:
                raise Violation(
                    "N2", f"shard {child.group} starts at {self._starts[child.group]!r} and {child.start!r}"
                )
        if configuration.epoch >= self._configurations.get(group.id, configuration).epoch:
            self._configurations[group.id] = configuration


def run(scenario: Scenario, **options: Any) -> Trace:
    """Like `cluster.run`, but with the checkers of this module. The scenario starts once a directory is stored."""

    async def started(cluster: Cluster) -> None:
        await cluster.until(lambda: all(host.up.node.roster.directory.version for host in cluster.nodes), 10.0)
        await scenario(cluster)

    with patch.object(simulated, "Watch", RecoveryWatch):
        return simulated.run(
            started, **{"placement": Placement(replicas=3), "check": Check(interval_ms=2000), **options}
        )


async def request(client: SimulatedClient, lost: Iterable[Host], **fields: Any) -> RecoverResponse:
    """Send one Recover request."""
    message = RecoverRequest(lost=[host.name for host in lost], **fields)
    return await client._core.caller.call_any(RECOVER, message, write=False, timeout=15.0)


async def recover(cluster: Cluster, lost: Iterable[Host], **fields: Any) -> RecoveryPlan:
    """Request a plan, confirm it, and retry after errors. Return the plan once it is finished, and check N3."""
    lost, end, confirm = list(lost), cluster.now + WITHIN_S, ""
    client = cluster.client(*(host.address for host in cluster.nodes if host not in lost))
    while True:
        try:
            response = await request(client, lost, confirm=confirm, **fields)
        except (ChangeRejected, Retryable) as error:
            confirm, state = confirm if "the current plan" not in str(error) else "", str(error)
        else:
            if response.state == RecoverResponse.FINISHED:
                await check_coverage(cluster, lost)
                return response.plan
            confirm, state = response.plan.id, str(response)
        assert cluster.now < end, f"the recovery does not finish: {state}"
        await cluster.sleep(0.1)


async def check_coverage(cluster: Cluster, lost: Iterable[Host]) -> None:
    """Wait until the key ranges of the survivors' serving leaders cover every key once."""
    survivors = [host for host in cluster.nodes if host not in lost]

    def is_covered() -> bool:
        groups = (group for host in survivors if host.serves for group in host.up.replicas.groups.values())
        leaders = {group.id: group for group in groups if group.replica.serving and group.id != SYSTEM_GROUP}
        ranges = sorted(group.machine.key_range.range for group in leaders.values())
        return [b"", *(end for _, end in ranges)] == [*(start for start, _ in ranges), b""]

    await cluster.until(is_covered, 10.0)


def lose(cluster: Cluster, *hosts: Host) -> None:
    """Kill these hosts, and take them out of use."""
    for host in hosts:
        cluster.retire(host)


async def paused(cluster: Cluster, *keys: str) -> SimulatedClient:
    """Split the cluster at these keys once it is settled, and stop automatic moves. Return a client."""
    client = cluster.client(timeout=20)
    while not (await client.nodes()).settled:
        await cluster.sleep(0.2)
    await client.configure_placement(paused=True, wait=False)
    for key in keys:
        await client.split(key)
    return client


async def place(cluster: Cluster, client: SimulatedClient, shard: int, *hosts: Host) -> None:
    """Move a shard's replicas until these hosts are its voters."""
    surplus = [host for host in cluster.voters(shard) if host not in hosts]
    for source, target in zip(surplus, [host for host in hosts if host not in cluster.voters(shard)], strict=True):
        await client.move_replica(shard, source.name, target.name, wait=False)
        await cluster.until(lambda target=target: target in cluster.voters(shard), 20.0)
        await cluster.sleep(1.0)


async def admit(cluster: Cluster, client: SimulatedClient, count: int) -> list[Host]:
    hosts = [cluster.join() for _ in range(count)]
    await cluster.sleep(2.0)
    for host in hosts:
        await client.add_node(host.name, wait=False)
    await cluster.until(lambda: all(cluster.serving), 10.0)
    await cluster.sleep(1.0)
    return hosts


async def miss_two_splits(cluster: Cluster) -> list[Host]:
    """Let n1 miss two splits of shard 1. n4 has the middle shard, and only lost nodes have the last one.

    Return the lost nodes, which have been killed.
    """
    client, (n1, n2, n3) = await paused(cluster), cluster.nodes
    n4, n5 = await admit(cluster, client, 2)
    for key in "anz":
        await client.put(key, "old")
    await cluster.sleep(1.0)
    n1.kill()
    middle, last = [(await client.split(key)).shard for key in "mt"]
    await place(cluster, client, middle, n2, n3, n4)
    await place(cluster, client, last, n2, n3, n5)
    for key in "anz":
        await client.put(key, "new")
    await cluster.sleep(1.0)
    lose(cluster, n2, n3, n5)
    n1.start()
    await cluster.until_serves(n1)
    return [n2, n3, n5]


async def contents(client: SimulatedClient) -> dict[str, str]:
    """Return all keys and values."""
    return {row.key.decode(): row.value.decode() async for row in client.range(prefix="")}


class Writers:
    """Clients that put unique keys, increment a counter, run cross-shard transactions and split shards."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.acknowledged: dict[str, float] = {}
        """The time at which the write of each key was acknowledged."""
        self.increments = self.attempted_increments = 0
        self.clients = [cluster.client(timeout=2.0) for _ in range(3)]
        self._cluster = cluster
        self._random = random
        self._written = 0
        self._is_stopped = False
        self._tasks = [asyncio.create_task(self._run(client)) for client in self.clients]

    async def stop(self) -> None:
        """Wait until the calls in flight have ended."""
        self._is_stopped = True
        await asyncio.gather(*self._tasks)

    async def _run(self, client: SimulatedClient) -> None:
        while not self._is_stopped:
            with suppress(OutcomeUnknown, Retryable):
                await self._call(client)
            await self._cluster.sleep(self._random.uniform(0.0, 0.1))

    async def _call(self, client: SimulatedClient) -> None:
        choice, self._written = self._random.random(), self._written + 1
        if choice < 0.06:
            with suppress(OstrakaError):
                await client.split(self._random.choice(LETTERS))
        elif choice < 0.25:
            self.attempted_increments += 1
            await client.increment("counter")
            self.increments += 1
        else:
            keys = [f"{letter}/{self._written}" for letter in self._random.sample(LETTERS, 1 + (choice < 0.6))]
            await (client.txn(then=[Put(key, key) for key in keys]) if keys[1:] else client.put(keys[0], keys[0]))
            self.acknowledged.update(dict.fromkeys(keys, self._cluster.now))


def random_loss(seed: int) -> None:
    """Lose nodes under load, recover while the load continues, and check what is left.

    With three nodes and no partition, one node is lost first. The survivor has then accepted every later write, so no
    acknowledged write may be missing. In any other run, the writes from before the faults must be kept by every shard
    that has a surviving copy.
    """
    random = Random(seed)
    size, is_partitioned = random.choice((3, 3, 4, 5, 6)), random.random() < 0.5

    async def scenario(cluster: Cluster) -> None:
        writers, hosts = Writers(cluster, random), random.sample(cluster.nodes, size)
        lost = hosts[: random.randint(size // 2 + 1, size - 1)]
        await cluster.sleep(random.uniform(1.0, 2.0))
        faults_at = cluster.now
        if is_partitioned:
            cluster.cut_off([hosts[-1]], seconds := random.uniform(0.2, 2.0))
        else:
            lose(cluster, hosts[0])
            seconds = random.uniform(1.5, 3.0)
        await cluster.sleep(seconds)
        lose(cluster, *(host for host in lost if host in cluster.nodes))
        if random.random() < 0.5:
            crash(cluster, random.choice(cluster.nodes), random, random.randint(1, 100))
        plans = await _recover_all(cluster, lost)
        for host in cluster.nodes:
            host.crash_trigger.spare()
        await cluster.sleep(1.0)
        await writers.stop()
        client = cluster.client(timeout=20.0)
        found = await contents(client)
        empty = [(each.start, each.end) for plan in plans for each in plan.groups if each.source == each.EMPTY]
        is_lossless = size == 3 and not is_partitioned
        for key, at in writers.acknowledged.items():
            if key not in found and (is_lossless or (at < faults_at - 0.5 and not empty)):
                raise AssertionError(f"{key} is lost, although it was acknowledged at {at:.3f}")
        counter = int(found.pop("counter", "0"))
        assert all(key == value for key, value in found.items())
        assert writers.increments * is_lossless <= counter <= writers.attempted_increments
        for each in writers.clients:  # No key is blocked, and no client is stuck with its old layout or sessions.
            await each.txn(then=[Put(f"{letter}/last", "") for letter in LETTERS], timeout=20.0)
        await client.delete("a", end="{")
        assert await contents(client) == {}

    run(scenario, seed=seed, size=size)


async def _recover_all(cluster: Cluster, lost: list[Host]) -> list[RecoveryPlan]:
    """Recover the cluster, unless every group has kept its quorum."""
    client = cluster.client(*(host.address for host in cluster.nodes))
    try:
        await request(client, lost, accept_empty=True)
    except (ChangeRejected, Retryable) as error:
        if "every group has a quorum" in str(error):
            return []
    return [await recover(cluster, lost, accept_empty=True)]


def crash(cluster: Cluster, host: Host, random: Random, point: int) -> None:
    """Crash the host at its Nth crash point from now on, and perhaps once more. It restarts each time."""

    def restart() -> None:
        if host.life is None and host in cluster.nodes:
            host.start()

    host.crash_trigger.set(ANYTHING, random, loses_power=random.random() < 0.5, passes=point)
    host.on_crash_point = partial(cluster.after, random.choice((0.01, 0.3, 1.0)), restart)


async def _crash_during_recovery(number: int, point: int, reached: dict[int, int], cluster: Cluster) -> None:
    """Crash the host with this number at a crash point of the recovery. `reached` gets each host's number of them."""
    lost = await miss_two_splits(cluster)
    await request(cluster.client(*(host.address for host in cluster.nodes)), lost)
    before = {host: host.crash_trigger.reached for host in cluster.nodes}
    for host in cluster.nodes:
        if host.number == number:
            crash(cluster, host, Random(point), point)
    await recover(cluster, lost)
    reached.update({host.number: host.crash_trigger.reached - points for host, points in before.items()})
    assert await contents(cluster.client(timeout=20)) == {"a": "old", "n": "new", "z": "old"}
    await cluster.client(timeout=20).txn(then=[Put(key, "") for key in "anz"])


def crash_points() -> list[tuple[int, int]]:
    """Return the number of a survivor and a crash point, for every such point of a recovery that repeats splits."""
    reached: dict[int, int] = {}
    run(partial(_crash_during_recovery, 0, 0, reached))
    return [(number, point) for number, points in reached.items() for point in range(1, points + 1)]


def survive_crash(number: int, point: int) -> None:
    """Finish that recovery despite the crash. Raises an exception if it does not finish, or if a checker fails."""
    trace = run(partial(_crash_during_recovery, number, point, {}))
    assert trace.counts[Fault.CRASH_AT_BOUNDARY], "the crash point was not reached"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.stack.scenarios.recovery", description=__doc__)
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(1 << 40), help="the seed of the first run")
    parser.add_argument("--runs", type=int, default=100, help="the number of runs with consecutive seeds")
    parser.add_argument("--crashes", type=int, metavar="N", help="instead, crash a survivor at every Nth crash point")
    options, failures = parser.parse_args(), 0
    if options.crashes:
        runs = [partial(survive_crash, *each) for each in crash_points()[:: options.crashes]]
    else:
        runs = [partial(random_loss, seed) for seed in range(options.seed, options.seed + options.runs)]
    for each in runs:
        try:
            each()
        except Exception as error:
            failures += 1
            sys.stdout.write(f"{each.func.__name__}{each.args}: {error!r}\n")
    figures = {"runs": len(runs), "failures": failures}
    sys.stdout.write(json.dumps({"passed": not failures, "figures": figures}) + "\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
