"""The workload for a cluster whose shards are split continually.

Each shard's keys are checked against the commands that were decided for them (`checkers/lineages.py`). A repeated
read at a position must return the same rows, regardless of later splits.
"""

from random import Random

from ostraka._protocol.position import Position
from ostraka.errors import OstrakaError
from tests.rigs.witness import Answer, Delete, Get, Put, Range, Request, Txn
from tests.simulation.stack.checkers import linearizability
from tests.simulation.stack.checkers.lineages import Lineages, seen_of
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.workloads import transactions
from tests.simulation.stack.workloads.key_value import TIMEOUTS_S, Load
from tests.simulation.stack.workloads.translation import row_of
from tests.simulation.violation import Violation

END = b"key~"
PAGE_SIZES = 1, 2, 5
READ_BACK, READ_WITH = 0.3, 3
"""The share of the puts that are read back, and the number of other keys that are read with each."""


class ShardLoad(Load):
    """A `Load` that also reads at positions, and checks each shard separately."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self._positions: list[tuple[Position, bytes, Answer]] = []
        self._wrong: list[str] = []
        super().__init__(plan, cluster)

    async def _read_by_strength(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> bool:
        """Scan several pages, either at the current position or at an earlier one."""
        again = random.choice(self._positions) if self._positions and random.random() < 0.5 else None
        revision, start = (again[0], again[1]) if again else (None, key)
        scan = client.range(start, END, revision=revision, page_size=random.choice(PAGE_SIZES), timeout=timeout)
        try:
            rows = tuple([row async for kv in scan if (row := row_of(kv)) is not None])
        except OstrakaError:
            return False
        if again and rows != again[2]:
            self._wrong.append(f"from {start!r} on, {again[0].revisions} showed {again[2]} and then {rows}")
        assert scan.position is not None
        self._positions.append((scan.position, start, rows))
        self._cluster.trace.count("position read")
        return True

    def _has_put(self, client: SimulatedClient, random: Random, key: bytes) -> None:
        """Read the key back immediately, in one batch with keys of other shards. Most replicas still lack the put."""
        if random.random() < READ_BACK and not self._stopped:
            others = [f"key {random.randrange(self._plan.keys):03}".encode() for _ in range(READ_WITH)]
            for each in (key, *others):
                self._calls += 1
                client.process.start(self._record(client, self._calls, Get(each), False, max(TIMEOUTS_S)))

    def _draw(self, random: Random, key: bytes, number: int) -> tuple[Request, bool]:
        request, stale = super()._draw(random, key, number)
        return request, stale and isinstance(request, Get)

    def check(self) -> None:
        for wrong in self._wrong:
            raise Violation("P10", wrong)
        seen, lineages = self.seen.all(), Lineages(self._cluster.watch)
        for group, keys in lineages.shards.items():
            linearizability.explain(seen_of(seen, keys), list(lineages.decided(group)))
        transactions.check(seen)
        if self._plan.seed % linearizability.SEARCHED_EVERY == 0 and linearizability.search(
            [each for each in seen if isinstance(each.request, Get | Put | Delete | Txn | Range)]
        ):
            self._cluster.trace.count("history searched")
