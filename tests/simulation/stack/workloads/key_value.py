"""The general workload: clients send all kinds of requests, and each call is checked against the decided order."""

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from random import Random

from ostraka.checking import Outcome
from ostraka.errors import AnswerLost, OstrakaError, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.rules.machine.entry import decode_entry
from tests.rigs.witness import (
    Answer,
    Changed,
    Count,
    Delete,
    Get,
    Observations,
    OpenObservation,
    Put,
    Range,
    Request,
    Txn,
)
from tests.simulation.faults import Fault
from tests.simulation.stack.checkers import linearizability
from tests.simulation.stack.checkers.deadlines import ends_the_run, prompt
from tests.simulation.stack.checkers.deduplication import Once
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.workloads import transactions
from tests.simulation.stack.workloads.reads import Reads
from tests.simulation.stack.workloads.transactions import Transactions
from tests.simulation.stack.workloads.translation import requested, row_of
from tests.simulation.violation import Violation

TIMEOUTS_S = 1.0, 5.0
"""There are only a few values, because only calls with equal timeouts are batched."""
READS_BY_STRENGTH = 0.2
"""The share of the calls that are reads with a chosen consistency level."""
CANCELLED, INVALID = 0.03, 0.05
"""The share of the calls that are cancelled, and the share of the bursts that include an invalid request."""
BURSTS = (1, 1, 1, 4, 12)
"""The numbers of concurrent calls in a burst."""
PADDING = (0, 200, 250)
"""The sizes of the padding in values. With padding, a batch of gets can exceed the size limit of a response."""
ROWS = 3
"""The limit of a range read, which is small enough for one page."""


class Load:
    """Generates load from its creation until `stop`."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self.seen: Observations[Request, Answer] = Observations(lambda: cluster.now)
        self._plan = plan
        self._cluster = cluster
        self._transactions = Transactions()
        self._calls = 0
        self._stopped = False
        clocks = {Fault.DRIFT, Fault.STROBE}
        self._reads = Reads(cluster, true_clocks=not clocks & {injection.fault for injection in plan.injections})
        for number in range(plan.clients):
            self.add_client(plan.random(f"client {number}"))

    def add_client(self, random: Random) -> SimulatedClient:
        """Start another client process, which generates its share of the load."""
        known = [node.address for node in self._cluster.admitted]
        client = self._cluster.client(*random.sample(known, random.randint(1, len(known))))
        client.process.start(self._live(client, random))
        return client

    def stop(self) -> None:
        """Stop starting new calls."""
        self._stopped = True

    def burst(self, client: SimulatedClient, calls: int, random: Random) -> None:
        """Start concurrent calls. Some are cancelled, and sometimes an invalid request is added."""
        for _ in range(calls):
            task = client.process.start(self.call(client, random))
            if random.random() < CANCELLED:
                clock = client.process.clock
                clock.call_at(clock.now() + random.expovariate(10), task.cancel)
        if random.random() < INVALID:
            client.process.start(self._send_invalid(client, random))

    async def _live(self, client: SimulatedClient, random: Random) -> None:
        mean = self._plan.operations_per_s * self._plan.load / self._plan.clients * len(BURSTS) / sum(BURSTS)
        while not self._stopped:
            await client.process.clock.sleep(random.expovariate(mean))
            self.burst(client, random.choice(BURSTS), random)

    async def call(self, client: SimulatedClient, random: Random) -> bool:
        """Make and record a random call, and return whether it succeeded."""
        self._calls += 1
        number, timeout = self._calls, random.choice(TIMEOUTS_S)
        key = f"key {random.randrange(self._plan.keys):03}".encode()
        if random.random() < READS_BY_STRENGTH:
            return await self._read_by_strength(client, random, key, timeout)
        request, stale = self._draw(random, key, number)
        is_done = await self._record(client, number, request, stale, timeout)
        if is_done and isinstance(request, Put):
            self._has_put(client, random, key)
        return is_done

    def _has_put(self, client: SimulatedClient, random: Random, key: bytes) -> None:
        """Handle a put that was just acknowledged. Subclasses override this."""

    async def _record(
        self, client: SimulatedClient, number: int, request: Request, stale: bool, timeout: float
    ) -> bool:
        with self.seen.begin(number, request, stale=stale) as call:
            try:
                with nullcontext() if isinstance(request, Range) else prompt(client.process, timeout):
                    if isinstance(request, Txn):
                        call.ok(await self._transactions.execute(client, request, timeout))
                    else:
                        await _send(client, call, request, stale, timeout)
            except AnswerLost, OutcomeUnknown:
                call.unknown()
            except OstrakaError:
                call.failed()
        if isinstance(call.record.answer, Changed):
            self._reads.acknowledged(call.record.answer.revision)
        self._cluster.trace.count(f"call {call.record.outcome.value}")
        return call.record.outcome is Outcome.OK

    async def _read_by_strength(self, client: SimulatedClient, random: Random, key: bytes, timeout: float) -> bool:
        return await self._reads.call(client, random, key, timeout)

    async def _send_invalid(self, client: SimulatedClient, random: Random) -> None:
        """Send an invalid request, which must fail regardless of any faults."""
        large = bytes(self._plan.limits.value_bytes_max + 1)
        invalid_call = random.choice(
            (
                partial(client.put, "k", large),
                partial(client.put, "", "no key"),
                partial(client.delete, "b", end="a"),
                partial(client.get, "k" * (self._plan.limits.key_bytes_max + 1)),
            )
        )
        try:
            await invalid_call(timeout=1.0)
        except (OstrakaError, ValueError) as error:
            self._cluster.trace.count(f"asked too much: {type(error).__name__}")
        else:
            with ends_the_run():
                raise Violation("C12", "an invalid request succeeded")

    def _draw(self, random: Random, key: bytes, number: int) -> tuple[Request, bool]:
        """Return a random request, and whether its result may be stale. No write is drawn twice."""
        kind = random.choices(("put", "get", "delete", "range", "count", "txn"), (40, 25, 8, 12, 5, 10))[0]
        if kind == "txn":
            return self._transactions.draw(random, number), False
        if kind == "put":
            return Put(key, b"%d" % number + bytes(random.choice(PADDING)), prev=random.random() < 0.2), False
        if kind == "delete":
            return Delete(key, key + b"\0%d" % number), False
        stale = random.random() < 0.3
        if kind == "get":
            return Get(key), stale
        return (Count(key, b"key~"), stale) if kind == "count" else (Range(key, b"key~", ROWS), stale)

    def check(self) -> None:
        """Raise `Violation` unless the order of the first shard's chosen entries explains every result."""
        seen, decided = self.seen.all(), list(self._decided())
        linearizability.explain(seen, decided)
        self._reads.check(decided)
        transactions.check(seen)
        if self._plan.seed % linearizability.SEARCHED_EVERY == 0 and linearizability.search(seen):
            self._cluster.trace.count("history searched")

    def _decided(self) -> Iterator[Request]:
        once, agreement = Once(), self._cluster.watch.groups[FIRST_GROUP].agreement
        for slot in range(1, agreement.chosen_through + 1):
            for data in decode_entry(slot, agreement.chosen[slot].payload).commands:
                command = Command.FromString(data)
                if once.takes_effect(command):
                    self._cluster.trace.count("put with others", len(command.puts.keys))
                    self._cluster.trace.count("transaction with others", len(command.txns.txns))
                    yield from requested(command)


async def _send(
    client: SimulatedClient, call: OpenObservation[Request, Answer], request: Request, stale: bool, timeout: float
) -> None:
    match request:
        case Put(key, value, prev):
            put = await client.put(key, value, prev=prev, timeout=timeout)
            call.ok(Changed(put.revision, row_of(put.prev)))
        case Delete(start, end):
            call.ok((await client.delete(start, end=end, timeout=timeout)).deleted)
        case Get(key):
            call.ok(row_of(await client.get(key, serializable=stale, timeout=timeout)))
        case Count(start, end):
            call.ok(await client.count(start, end, serializable=stale, timeout=timeout))
        case Range(start, end, limit):
            scan = client.range(start, end, limit=limit, serializable=stale, timeout=timeout)
            found = []
            while not scan.ended:
                with prompt(client.process, timeout):  # each page has a deadline of its own
                    found += await scan.page()
            call.ok(tuple(map(row_of, found)))
