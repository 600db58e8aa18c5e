"""The workload of transactions that compete for a few accounts, and take turns through reservations.

C10  Transfers preserve the total, in every committed read and at the end.
T6   A transaction takes effect exactly once if it was acknowledged, at most once if its outcome is unknown, and never
     if it failed. That includes its increment and its job.
T7   While the cluster is calm (`checkers/calm.py`), every transaction ends within `ENDS_WITHIN_S`, even if a holder is
     killed or frozen. A function with the default timeout commits, and no outcome is unknown. Only a report is exempt,
     because plain writes keep changing its counter. The transactions on the accounts that it reads are not.
T8   After the load, no node has a reservation or counts memory for one.

An account's value names the run that wrote it, and each run records the values that it has read. The final values
therefore lead back through exactly the runs that were applied. Few plans leave the cluster calm for long, so a run ends
with a rush, in which the callers do not pause.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from random import Random

from ostraka._core.calls.reservations import Reservation
from ostraka._protocol.values import KeyValue
from ostraka.aio import Transaction
from ostraka.checking import Outcome
from ostraka.errors import Aborted, AnswerLost, OstrakaError, OutcomeUnknown, Retryable
from tests.simulation.stack.checkers.calm import SETTLED_S, Calm
from tests.simulation.stack.checkers.deadlines import ends_the_run
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.violation import Violation

ACCOUNTS = tuple(b"key %03d" % number for number in range(6))
HOT = (0, 1, 4), (0, 1), (1, 4), (0, 2, 3, 5)
"""The accounts of the short transactions. Each plan uses one of these sets."""
FIRST_SPLIT = ACCOUNTS[3]
TIPS, QUEUE = b"key 001 tips", "receipts"
"""A counter that transactions increment without reading it, and the queue to which they add jobs."""
VISITS = b"a counter", b"visits"
"""The counters that get plain writes, in the first and the last shard. Only reports read them."""
SUMMARY = b"summary"

KINDS = {"transfer": 40, "block": 15, "tip": 8, "audit": 6, "sweep": 4, "fenced": 4, "enqueue": 4}
"""The kinds of transactions and their weights. A `block` is a `with` block, and a `sweep` updates every account."""
CLIENTS, CALLERS = 3, 3
"""The number of client processes, and of concurrent callers in each."""
TIMEOUT_S, SHORT_TIMEOUT_S = 5.0, 1.0
WORK_S, SWEEP_S = (0.0, 0.02, 0.06), 0.25
"""The times for which a transaction computes between its reads and its writes."""
REPORT_S = 0.05
REPORT_TIMEOUT_S = 10.0

ENDS_WITHIN_S = 3.5
"""The time for two rounds of all callers, and for the expiry of one holder."""
RUSH_S = 5.0
VICTIM_INTERVAL_S, FROZEN_S = 5.0, 3.0
"""The minimum time between two holders that are killed or frozen, and the duration of a freeze."""
DRAINED_WITHIN_S = 30.0
RELEASED_WITHIN_S = 7.0
"""A request of a killed client may wait until its deadline, and its reservation then has to expire."""

JUDGED = "contention: transactions judged"


@dataclass(slots=True, eq=False)
class Call:
    """One call of a transaction function, or one `with` block."""

    kind: str
    accounts: Sequence[bytes]
    for_update: bool
    work_s: float
    tips: int
    outcome: Outcome = Outcome.UNKNOWN
    runs: list[int] = field(default_factory=list)
    """The numbers of the runs that have buffered their writes."""


class ContentionLoad:
    """The load of the `contention` tier. It has the interface of `Load`, and `finish`."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self._plan = plan
        self._cluster = cluster
        self._calm = Calm(plan, cluster)
        self._hot = [ACCOUNTS[index] for index in plan.random("accounts").choice(HOT)]
        self._calls: list[Call] = []
        self._predecessors: list[dict[bytes, int]] = [{}]
        """For each run by its number, the run whose value it has read in each account. Run 0 is the initial state."""
        self._clients: list[SimulatedClient] = []
        self._tasks: list[tuple[SimulatedClient, asyncio.Task[object]]] = []
        self._pause_s = CLIENTS * CALLERS / (plan.operations_per_s * plan.load / 2)
        self._is_stopped = False
        self._problems: list[Violation] = []

        for number in range(CLIENTS):
            self.add_client(plan.random(f"client {number}"))
        if plan.random("older SDK").random() < 0.3:
            older = self._older_client()
            self._start(older, self._repeat(older, plan.random("older client")))
        self._start_victims(plan.random("victims"))
        self._start_reports(plan.random("reports"))
        dividing = cluster.client()
        self._start(dividing, self._divide(dividing))

    def add_client(self, random: Random) -> SimulatedClient:
        """Start another client process. It has callers if it replaces one that had."""
        client = self._cluster.client()
        if sum(each.process.alive for each in self._clients) < CLIENTS:
            self._clients.append(client)
            for _ in range(CALLERS):
                self._start(client, self._repeat(client, Random(random.random())))
        return client

    def stop(self) -> None:
        """Stop starting new calls."""
        self._is_stopped = True

    def burst(self, client: SimulatedClient, calls: int, random: Random) -> None:
        """Start concurrent transactions, and cancel some of them."""
        for _ in range(calls // 10):
            task = self._start(client, self._transact(client, Random(random.random())))
            if random.random() < 0.3:
                client.process.clock.call_at(client.process.clock.now() + random.expovariate(5), task.cancel)

    async def call(self, client: SimulatedClient, random: Random) -> bool:
        """Run a random transaction, and return whether the cluster responded."""
        return await self._transact(client, random)

    # Clients

    def _start(self, client: SimulatedClient, work) -> asyncio.Task[object]:
        self._tasks.append((client, task := client.process.start(work)))
        return task

    def _older_client(self) -> SimulatedClient:
        """Return a client that never reserves keys and whose commits do not yield, like the SDK of release 0.4."""

        def disabled(timeout: float | None) -> Reservation:
            self._calm.disturb()
            reservation = Reservation(client._core.reserver, timeout)
            reservation._is_disabled = True
            return reservation

        client = self._cluster.client()
        client._reservation = disabled
        return client

    async def _divide(self, client: SimulatedClient) -> None:
        with suppress(OstrakaError):
            await client.split(FIRST_SPLIT, timeout=10.0)

    async def _repeat(self, client: SimulatedClient, random: Random) -> None:
        with suppress(OstrakaError):  # A client does not yield until it knows the feature level.
            await client._core.caller.wait_for_first_refresh(client.process.clock.now() + TIMEOUT_S)
        while not self._is_stopped:
            await self._transact(client, random)
            await client.process.clock.sleep(0.001 + self._pause_s * random.expovariate(1))

    def _start_reports(self, random: Random) -> None:
        if random.random() < 0.5:
            client = self._cluster.client()
            self._start(client, self._keep_reporting(client, random))

    async def _keep_reporting(self, client: SimulatedClient, random: Random) -> None:
        """Repeat a transaction that reads an account, and loses to a plain write in every run until the load stops."""
        account = random.choice(self._hot)
        visits = random.choice(VISITS)
        use = random.choice(("read", "read-only", "range", "for update"))

        async def report(tx: Transaction) -> None:
            if use == "range":
                await tx.range(account, account + b" ")
                await tx.get(visits)
            else:
                await tx.get_many([account, visits], for_update=use == "for update")

            await client.process.clock.sleep(REPORT_S)
            if not self._is_stopped:
                with tx.outside():
                    await client.increment(visits)
                self._cluster.trace.count("contention: plain write")
            if use != "read-only":
                tx.put(SUMMARY, "")

        while not self._is_stopped:
            with suppress(OstrakaError):
                await client.transact(report, timeout=REPORT_TIMEOUT_S)
            await client.process.clock.sleep(REPORT_S)

    def _start_victims(self, random: Random) -> None:
        """Until the load stops, keep starting clients that are killed or frozen while they hold keys."""
        generation = self._clients

        def start() -> None:
            if not self._is_stopped and generation is self._clients:
                victim = self._cluster.client()
                self._start(victim, self._hold_and_fail(victim, random))
                self._cluster.after(VICTIM_INTERVAL_S * random.uniform(1, 2), start)

        self._cluster.after(random.uniform(0, 1), start)

    async def _hold_and_fail(self, victim: SimulatedClient, random: Random) -> None:
        """Queue three transfers, and fail as soon as the first of them has its keys."""
        cluster, fate = self._cluster, random.choice(("frozen", "killed", "killed silently"))
        has_failed = False

        def fail() -> None:
            nonlocal has_failed
            if has_failed or not victim.process.alive:
                return
            has_failed = True
            cluster.trace.count(f"contention: holder {fate}")
            if fate == "frozen":
                victim.process.pause()
                cluster.after(FROZEN_S, lambda: victim.process.alive and victim.process.resume())
            else:
                victim.process.kill()
            if fate == "killed":
                cluster.wires.break_connections(victim.process)

        async def hold(call: Call, tx: Transaction) -> None:
            await tx.get_many(call.accounts, for_update=True)
            cluster.after(0.0, fail)
            await self._run(call, victim, tx)

        async def transfer() -> None:
            call = Call("transfer", random.sample(self._hot, 2), for_update=True, work_s=0.02, tips=0)
            await self._record(call, victim.transact(lambda tx: hold(call, tx), timeout=TIMEOUT_S))
            if not self._reserves(victim):
                self._calm.disturb()

        await asyncio.gather(transfer(), transfer(), transfer())
        await victim.close()
        victim.process.kill()

    def _reserves(self, client: SimulatedClient) -> bool:
        return "_reservation" not in vars(client)

    # Transactions

    async def _transact(self, client: SimulatedClient, random: Random) -> bool:
        """Run a random transaction, check T7, and return whether the cluster responded."""
        call = self._draw(random)
        timeout = SHORT_TIMEOUT_S if random.random() < 0.1 else TIMEOUT_S
        if not self._reserves(client):
            self._calm.disturb()

        began, may_judge = self._cluster.now, self._reserves(client)
        error = await self._record(call, self._execute(call, client, timeout))
        if not may_judge:
            self._calm.disturb()
        elif self._calm.since <= began and not client.process.disturbed:
            self._judge(call, client, error, began, timeout)
        return error is None or isinstance(error, Aborted)

    def _draw(self, random: Random) -> Call:
        kind = random.choices(list(KINDS), list(KINDS.values()))[0]
        for_update = random.random() < 0.4
        if kind == "sweep":
            return Call(kind, ACCOUNTS, for_update, SWEEP_S, tips=0)
        if kind in ("tip", "audit"):
            return Call(kind, (), for_update, random.choice(WORK_S), tips=int(kind == "tip"))
        return Call(kind, random.sample(self._hot, 2), for_update, random.choice(WORK_S), int(random.random() < 0.15))

    async def _record(self, call: Call, work) -> OstrakaError | None:
        """Await a transaction, record its outcome, and return its error. That of a cancelled one stays unknown."""
        self._calls.append(call)
        try:
            await work
        except OstrakaError as error:
            if call.outcome is not Outcome.OK and not isinstance(error, AnswerLost | OutcomeUnknown):
                call.outcome = Outcome.FAILED
            self._cluster.trace.count(f"contention: {call.kind}: {type(error).__name__}")
            return error
        self._cluster.trace.count(f"contention: {call.kind}")
        call.outcome = Outcome.OK
        return None

    async def _execute(self, call: Call, client: SimulatedClient, timeout: float) -> None:
        if call.kind == "block":
            async with client.transaction(timeout=timeout) as tx:
                await self._run(call, client, tx)
            return

        async with AsyncExitStack() as stack:
            fence = None
            if call.kind == "fenced":
                lock = client.lock(f"key 004 lock {len(self._calls)}", timeout=TIMEOUT_S, raise_on_release_error=False)
                fence = lock if await lock.acquire(blocking=False) else None
                if fence is not None:
                    stack.push_async_callback(lock.release)
            seen = await client.transact(lambda tx: self._run(call, client, tx), fence=fence, timeout=timeout)
            call.outcome = Outcome.OK  # A failure to release the lock does not change this.
        if call.kind in ("audit", "sweep"):
            self._check_total(seen)

    async def _run(self, call: Call, client: SimulatedClient, tx: Transaction) -> list[KeyValue | None]:
        """Run a transaction once, and return the accounts that it has read."""
        if call.kind == "audit":
            found = [kv for kv in await tx.range(ACCOUNTS[0], ACCOUNTS[-1] + b"\0") if kv.key in ACCOUNTS]
        elif call.kind == "sweep":
            *found, tips = await tx.get_many([*call.accounts, TIPS], for_update=call.for_update)
            tx.put(TIPS, tips.value if tips else "0")
        else:
            found = [await tx.get(account, for_update=call.for_update) for account in call.accounts]
        await client.process.clock.sleep(call.work_s)

        number = len(self._predecessors)
        self._predecessors.append({})
        call.runs.append(number)
        for index, (account, kv) in enumerate(zip(call.accounts, found, strict=False)):
            balance, self._predecessors[number][account] = _parsed(kv)
            change = number if index else -number * (len(call.accounts) - 1)
            tx.put(account, f"{balance + change} {number}")
        if call.tips:
            tx.increment(TIPS)
        if call.kind == "enqueue":
            tx.enqueue(QUEUE, str(number))
        return found

    # Checks

    def _judge(
        self, call: Call, client: SimulatedClient, error: OstrakaError | None, began: float, timeout: float
    ) -> None:
        self._cluster.trace.count(JUDGED)
        now, what = self._cluster.now, f"a {call.kind} of {client.process.name} that began at {began:.3f}"
        may_abort = call.kind == "block" or timeout < TIMEOUT_S
        # A short timeout can also end during a read, which has written nothing.
        if error is not None and not (may_abort and isinstance(error, Retryable)):
            self._problems.append(Violation("T7", f"at {now:.3f}: {what} raised {error!r} in a calm cluster", now))
        elif now - began > ENDS_WITHIN_S:
            self._problems.append(Violation("T7", f"at {now:.3f}: {what} has only now ended in a calm cluster", now))

    def _check_total(self, accounts: Sequence[KeyValue | None]) -> None:
        if sum(_parsed(kv)[0] for kv in accounts):
            with ends_the_run():
                raise Violation("C10", f"a client saw unbalanced accounts: {accounts}")

    async def finish(self) -> None:
        """Run the rush, and then check the final state."""
        await self._drain()
        for client in self._cluster.clients:  # They may know only removed nodes, or an older feature level.
            client.process.kill()
            self._cluster.wires.break_connections(client.process)
        await self._cluster.sleep(SETTLED_S)

        self._clients, self._pause_s, self._is_stopped = [], 0.0, False
        for number in range(CLIENTS):
            self.add_client(self._plan.random(f"rush {number}"))
        self._start_victims(self._plan.random("victims of the rush"))
        self._start_reports(self._plan.random("reports of the rush"))
        await self._cluster.sleep(RUSH_S)
        await self._drain()

        end = self._cluster.now + RELEASED_WITHIN_S
        while left := list(self._left_over()):
            if self._cluster.now > end:
                raise Violation("T8", f"the load has ended, but {'; '.join(left)}")
            await self._cluster.sleep(0.1)
        await self._check_effects(self._cluster.client(timeout=DRAINED_WITHIN_S))

    async def _drain(self) -> None:
        self.stop()
        end = self._cluster.now + DRAINED_WITHIN_S
        while late := [client.number for client, task in self._tasks if client.process.alive and not task.done()]:
            if self._cluster.now > end:
                raise Violation("T7", f"clients {late} are still in a transaction {DRAINED_WITHIN_S} s after the load")
            await self._cluster.sleep(0.1)
        for _, task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    def _left_over(self) -> Iterator[str]:
        for host in [host for host in self._cluster.nodes if host.serves]:
            for group in host.up.replicas.groups.values():
                reservations = group.reservations
                if reservations or reservations._by_client or reservations.queues.places or reservations.queues._queues:
                    yield f"{host.name} has reservations in group {group.id}"
                elif reservations._memory.size_bytes:
                    yield f"{host.name} counts {reservations._memory.size_bytes} bytes for reservations"

    async def _check_effects(self, client: SimulatedClient) -> None:
        """Check C10 and T6 against the final values."""
        *accounts, tips = await client.transact(lambda tx: tx.get_many([*ACCOUNTS, TIPS]))
        self._check_total(accounts)

        written = Counter[int]()
        for account, kv in zip(ACCOUNTS, accounts, strict=True):
            number = _parsed(kv)[1]
            while number:
                written[number] += 1
                number = self._predecessors[number][account]

        tips_min = tips_max = jobs = 0
        for call in self._calls:
            applied = [number for number in call.runs if written[number]]
            allowed = {Outcome.OK: [call.runs[-1:]], Outcome.FAILED: [[]], Outcome.UNKNOWN: [[], call.runs[-1:]]}
            is_partial = any(written[number] != len(call.accounts) for number in applied)
            if call.accounts and (is_partial or applied not in allowed[call.outcome]):
                raise Violation("T6", f"the accounts show the runs {applied} of {call}")
            jobs += len(applied) * (call.kind == "enqueue")
            tips_min += call.tips * (len(applied) if call.accounts else call.outcome is Outcome.OK)
            tips_max += call.tips * (len(applied) if call.accounts else call.outcome is not Outcome.FAILED)

        if not tips_min <= (counted := int(tips.value) if tips else 0) <= tips_max:
            raise Violation("T6", f"the counter is {counted}, after {tips_min} to {tips_max} increments")
        if (found := await client.queue(QUEUE).size()) != jobs:
            raise Violation("T6", f"the queue has {found} jobs, after {jobs} transactions have added one")

    def check(self) -> None:
        """Raise the first violation of T7. It does not end a run, or it could hide a violation of safety."""
        for problem in self._problems:
            raise problem


def _parsed(account: KeyValue | None) -> tuple[int, int]:
    """Return an account's balance, and the number of the run that wrote it."""
    balance, number = map(int, account.value.split()) if account else (0, 0)
    return balance, number
