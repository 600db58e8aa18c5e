"""Reads with every consistency level from any replica. Each is checked against the revision that it reports.

- The result matches the chosen order at that revision, and all pages of a scan have the same revision.
- A bounded read includes every write that was acknowledged before the read began, minus the staleness that it reports.
  Staleness is measured by the node's clock, so this is checked only if all clocks run at the true rate.
- A read that must include the caller's own write does so, and is never rejected as a read of a future revision.
- Other clients compact concurrently. A read is rejected as compacted only if a client has requested that compaction. A
  linearizable read never returns a revision whose compaction was acknowledged before the read began.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

from ostraka.errors import Compacted, FutureRevision, OstrakaError
from tests.rigs.witness import Answer, Get, Keyspace, Range, Request
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.workloads.translation import row_of
from tests.simulation.violation import Violation

STALENESSES_S = 0.0, 0.1, 1.0, 5.0
PAGE_SIZES = 1, 2, 5
COMPACTIONS = 0.1
"""The share of this workload's calls that are compactions."""
OLDER = 5
"""Reads also request up to this many revisions below the compacted one."""
END = b"key~"


@dataclass(frozen=True, slots=True)
class _Seen:
    request: Request
    answer: Answer
    revision: int
    """The revision that was read."""
    at_least: int
    """The lowest revision that the read may return."""
    what: str


class Reads:
    """Makes and records the reads of one cluster."""

    def __init__(self, cluster: Cluster, *, true_clocks: bool) -> None:
        self._cluster = cluster
        self._true_clocks = true_clocks
        self._seen: list[_Seen] = []
        self._wrong: list[str] = []
        self._times = [0.0]
        self._revisions = [1]  # the highest acknowledged revision at each time
        self._requested_compaction = 0
        self._compacted = 0

    @property
    def _newest(self) -> int:
        return self._revisions[-1]

    def acknowledged(self, revision: int) -> None:
        """Record that a write with this revision was just acknowledged."""
        if revision > self._newest:
            self._times.append(self._cluster.now)
            self._revisions.append(revision)

    async def call(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> bool:
        """Read or compact, and return whether the call succeeded. Failures are ignored, unless they are forbidden."""
        if random.random() < COMPACTIONS:
            read = self._compact
        else:
            read = random.choice((self._bounded, self._own_write, self._past, self._past_scan, self._scan))
        try:
            await read(client, random, key, timeout)
        except OstrakaError:
            return False
        return True

    async def _bounded(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        sent_at = self._cluster.now
        found = await client.read(key, max_staleness=random.choice(STALENESSES_S), timeout=timeout)
        assert found.staleness is not None
        since = sent_at - found.staleness - 0.001
        at_least = self._acknowledged_by(since) if self._true_clocks else 1
        self._note(Get(key), row_of(found.kv), found.read_revision, at_least, f"bounded, {found.staleness} s stale")

    async def _own_write(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        own = self._newest
        with self._acknowledged():
            if random.random() < 0.5:
                found = await client.read(key, serializable=True, min_revision=own, timeout=timeout)
            else:
                found = await client.read(key, max_staleness=100.0, min_revision=own, timeout=timeout)
        self._note(Get(key), row_of(found.kv), found.read_revision, own, f"not before {own}")

    async def _past(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        revision, serializable, compacted = self._some_revision(random), random.random() < 0.7, self._compacted
        with self._acknowledged():
            found = await client.read(key, revision=revision, serializable=serializable, timeout=timeout)
        if found.read_revision != revision:
            self._wrong.append(f"revision {revision} was requested, but {found.read_revision} was read")
        if revision < compacted and not serializable:
            self._wrong.append(f"revision {revision} was read after compaction {compacted} was acknowledged")
        self._note(Get(key), row_of(found.kv), revision, revision, "of the past")

    async def _past_scan(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        revision, page_size = self._some_revision(random), random.choice(PAGE_SIZES)
        scan = client.range(key, END, revision=revision, page_size=page_size, timeout=timeout)
        with self._acknowledged():
            rows = tuple([row async for kv in scan if (row := row_of(kv)) is not None])
        self._note(Range(key, END), rows, revision, revision, "a scan of the past")

    async def _compact(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        revision = self._some_revision(random)
        self._requested_compaction = max(revision, self._requested_compaction)
        with self._acknowledged():
            await client.compact(revision, timeout=timeout)
        self._compacted = max(revision, self._compacted)
        self._cluster.trace.count("compacted")

    def _some_revision(self, random: Random) -> int:
        """Return an acknowledged revision, usually one that is not compacted."""
        return random.randint(max(1, min(self._compacted, self._newest) - OLDER), self._newest)

    async def _scan(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> None:
        serializable, at_least = random.random() < 0.5, self._newest
        scan = client.range(key, END, page_size=random.choice(PAGE_SIZES), serializable=serializable, timeout=timeout)
        with self._acknowledged():
            rows = tuple([row async for kv in scan if (row := row_of(kv)) is not None])
        self._note(Range(key, END), rows, scan.revision, 1 if serializable else at_least, "a scan")

    @contextmanager
    def _acknowledged(self) -> Iterator[None]:
        """Check a request for an acknowledged revision.

        It must not be rejected as a future revision, and may be rejected as compacted only if a client has requested
        that compaction.
        """
        try:
            yield
        except Compacted as rejection:
            self._cluster.trace.count("refused as compacted")
            if rejection.compact_revision > self._requested_compaction:
                self._wrong.append(f"no client requested a compaction to {rejection.compact_revision}: {rejection}")
            raise
        except FutureRevision as rejection:
            self._wrong.append(f"an acknowledged revision was rejected: {rejection}")
            raise

    def _acknowledged_by(self, time: float) -> int:
        return self._revisions[max(0, bisect_right(self._times, time) - 1)]

    def _note(self, request: Request, answer: Answer, revision: int, at_least: int, what: str) -> None:
        self._seen.append(_Seen(request, answer, revision, at_least, what))
        self._cluster.trace.count("read by strength")

    def check(self, decided: Iterable[Request]) -> None:
        """Raise `Violation` unless the chosen order explains every result."""
        for wrong in self._wrong:
            raise Violation("P10", wrong)
        keyspace, states = Keyspace(), {1: 0}
        for state, command in enumerate(decided, 1):
            keyspace.apply(command)
            states.setdefault(keyspace.revision, state)
        for seen in self._seen:
            if seen.revision < seen.at_least:
                raise Violation("P10", f"{seen} is older than an acknowledged write")
            if seen.revision not in states:
                raise Violation("P10", f"{seen} has a revision that no write created")
            truth = keyspace.read(seen.request, states[seen.revision])
            if truth != seen.answer:
                raise Violation("P10", f"{seen} should have returned {truth}")
