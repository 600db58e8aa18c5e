"""Makes wall clocks wrong, corrects them, and compares reads at all past times with the true history."""

from collections import Counter
from contextlib import nullcontext
from random import Random
from typing import NamedTuple

from ostraka._core.calls.snapshots import read_range
from ostraka.errors import Compacted
from ostraka.txn import Put
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.base.config import History, Placement
from tests.server.routing.coordination.late_parts import resolves_withheld
from tests.simulation.clock import BEGIN_MS
from tests.simulation.stack.helpers.upgrades import replace, until_upgraded
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

YEAR_S = 365 * 86_400
MARGIN_S = 3.0
"""A read may be off by the permitted skew, and by the second to which level 17 rounds down."""

SIZES = {"single": 1, "boot": 1, "twice": 1, "all": 3, "one": 3, "down": 3, "five": 5, "upgrade": 3}
"""The number of nodes in each kind of trial.

- `single`, `one`: The clock of a shard's leader steps.
- `boot`: The node starts with the wrong clock.
- `all`: The clocks of all nodes step.
- `down`: The leader's clock steps while another node is down, so that no majority can outvote it.
- `twice`, `five`: An earlier fault has left the logical clocks a year ahead.
- `upgrade`: That earlier fault was at level 17. The nodes are then upgraded, rolled back and upgraded again.
"""


class Write(NamedTuple):
    client: int
    keys: list[str]
    began: float
    ended: float


class Trial:
    """The writes of one run. The keys that begin with "a", "i" and "q" are in different shards."""

    def __init__(self, cluster: Cluster, random: Random, pause_s: float) -> None:
        self.cluster = cluster
        self.random = random
        self.pause_s = pause_s
        self.clients = [cluster.client(timeout=30) for _ in range(3)]
        self.reader = cluster.client(timeout=30)
        self.writes: list[Write] = []

    async def write(self, shards: str = "") -> None:
        # Two clients keep to one shard each, so that little connects the shards' clocks.
        number = self.random.randrange(3)
        shards = shards or ["a", "i", self.random.choice(["a", "ai", "aq", "iq", "q"])][number]
        keys = [f"{shard}{len(self.writes):04}" for shard in shards]
        began = self.cluster.now
        is_late = len(keys) > 1 and self.random.random() < 0.15
        async with resolves_withheld() if is_late else nullcontext():
            await self.clients[number].txn(then=[Put(key, "") for key in keys])
            self.writes.append(Write(number, keys, began, self.cluster.now))
            await self.cluster.sleep(5 if is_late else 0)

    async def load(self, seconds: float) -> None:
        until = self.cluster.now + seconds
        while self.cluster.now < until:
            await self.write()
            await self.cluster.sleep(self.random.expovariate(1 / self.pause_s))

    async def restart(self, hosts: list[Host], step_s: float = 0) -> None:
        for host in hosts:
            host.kill()
        await self.cluster.sleep(6)
        step(hosts, step_s)
        for host in hosts:
            host.start()
        await self.cluster.sleep(3)

    async def push_logical_clocks_ahead(self) -> None:
        step(self.cluster.nodes, YEAR_S)
        await self.cluster.sleep(2)
        await self.clients[0].put("0", "")
        step(self.cluster.nodes, -YEAR_S)
        await self.cluster.sleep(3)
        await self.write("aiq")
        await self.cluster.sleep(3)

    async def upgrade_after_a_rollback(self) -> None:
        first, *others = self.cluster.nodes
        for host, older in ((first, False), (first, True), *((host, False) for host in (*others, first))):
            await replace(self.cluster, host, older=older)
            await self.load(3)
        await self.reader.finish_upgrade()
        await until_upgraded(self.cluster)

    async def judge_read(self, at: float, shards: str) -> str:
        """Return whether a read of some shards at a time is "right", "wrong", "torn" or "rejected"."""
        at_unix_ms = BEGIN_MS + int(1000 * at)
        request = RangeRequest(key=shards[0].encode(), range_end=shards[-1].encode() + b"~", at_unix_ms=at_unix_ms)
        try:
            found = {row.key.decode() for row in (await read_range(self.reader._core.caller, request, 20)).kvs}
        except Compacted:
            return "rejected"

        verdict = "right"
        clients_with_gaps = set()
        for client, keys, began, ended in self.writes:
            present = {key in found for key in keys if key[0] in shards}
            if len(present) > 1 or (True in present and client in clients_with_gaps):
                return "torn"
            if (False in present and ended < at - MARGIN_S) or (True in present and began > at + MARGIN_S):
                verdict = "wrong"
            if False in present:
                clients_with_gaps.add(client)
        return verdict

    def is_affected(self, at: float, shard: str, since: float, until: float) -> bool:
        """Return whether a time is in the wrong period, which extends to the writes next to a wrong one."""
        own = [write for write in self.writes if any(key[0] == shard for key in write.keys)]
        if any(since - 5 <= write.ended and write.began <= until + 2 for write in own):
            since = max((write.began for write in own if write.ended < since - 5), default=0)
            until = min((write.ended for write in own if write.began > until + 2), default=self.cluster.now)
        return since - MARGIN_S <= at <= until + MARGIN_S


def step(hosts: list[Host], seconds: float) -> None:
    for host in hosts:
        host.wall.put(seconds)


def read_around_a_wrong_clock(kind: str, error_s: float, lasts_s: float, pause_s: float, seed: int) -> Counter[str]:
    """Count the verdicts of `judge_read`. A rejection outside the wrong period is "rejected before" or "after"."""
    random = Random(f"{kind} {error_s} {lasts_s} {pause_s} {seed}")
    verdicts = Counter[str]()

    async def scenario(cluster: Cluster) -> None:
        trial = Trial(cluster, random, pause_s)
        for key in "hp":
            await trial.reader.split(key)
        await cluster.sleep(4)
        if kind in ("twice", "five", "upgrade"):
            await trial.push_logical_clocks_ahead()
        if kind == "upgrade":
            await trial.upgrade_after_a_rollback()

        at = cluster.now
        await trial.write("aiq")
        await trial.load(20)
        leader = cluster.leader_of(cluster.group_numbers[1])
        absent = [host for host in cluster.nodes if host is not leader][: kind == "down"]
        for host in absent:
            host.kill()
            await trial.load(35)

        wrong = cluster.nodes if kind in ("all", "upgrade") else [leader]
        since = cluster.now
        if kind == "boot":
            await trial.restart(wrong, error_s)
        else:
            step(wrong, error_s)
        await trial.write("a")
        await trial.load(lasts_s)
        step(wrong, -error_s)
        until = cluster.now
        for host in absent:
            host.start()

        await trial.load(15)
        if kind in ("twice", "five") or random.random() < 0.5:
            await trial.restart(cluster.nodes)
        await trial.load(15)
        await trial.write("aiq")
        await trial.reader.split("i0030")
        await cluster.sleep(4)

        while (at := at + random.uniform(0.2, 2)) < cluster.now:
            shards = random.choice(["aiq", "aiq", "ai", "iq", "a", "i", "q"])
            verdict = await trial.judge_read(at, shards)
            # The times that the wrong clock has shown are doubtful too. So are those that it would have shown until
            # a shard's next write, because only that write reveals the correction.
            cases = (at, since, until), (at, since + error_s, until + error_s), (at - error_s, since, until)
            is_affected = any(trial.is_affected(time, shard, *period) for time, *period in cases for shard in shards)
            if verdict == "rejected" and not is_affected:
                verdict += " before" if at < since else " after"
            verdicts[verdict] += 1

    placement = Placement(replicas=3) if kind == "five" else None
    run(scenario, seed=seed, size=SIZES[kind], history=History(), placement=placement, older_releases=kind == "upgrade")
    return verdicts
