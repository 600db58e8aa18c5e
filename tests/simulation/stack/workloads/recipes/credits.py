"""Workers whose handler is a transaction function that reads an account, credits it, and acknowledges the job.

Q9  Each job is credited exactly once, even if its worker freezes or dies before or after the commit.

Job N credits `BASE` ** N, so each digit of the balance counts the credits of one job.
"""

import asyncio
import weakref
from contextlib import suppress
from random import Random

from ostraka._aio.queue import Job
from ostraka._aio.transactions.transaction import Transaction
from ostraka._protocol.queue_keys import Keys
from ostraka.errors import NotUpgraded, OstrakaError, Permanent, Retryable
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.recipes.context import Scene
from tests.simulation.stack.workloads.recipes.queues import OWN_CLAIMS_SHARE, avoid_service

NAME = "c"
BASE = 100
WORKERS = 3
TTL_S = 0.7
FROZEN_S = 2.5
FREEZE_SHARE = 0.08
KILL_SHARE = 0.02
FINISHED_WITHIN_S = 90.0


class Credits:
    """Each step adds jobs. The workers have processes of their own, so freezing them affects no other workload."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._random = scene.plan.random("credits")
        self._account = self._random.choice((b"Account", b"account"))  # They sort on either side of the queue.
        self._backoff = self._random.choice((None, (0.1, 0.4)))
        self._allowed: list[set[int]] = []
        """The numbers of credits that each job may have in the end, given the outcome of its put."""
        self._producers: list[SimulatedClient] = []
        self._workers: dict[SimulatedClient, asyncio.Task[None]] = {}

        keys = Keys(NAME)
        scene.split_keys += [b"_", b"a", keys.job(6) + b"0", keys.later]
        self._replace_workers()

    async def step(self, client: SimulatedClient, random: Random) -> None:
        self._producers.append(client)
        try:
            for _ in range(random.randint(1, 3)):
                await self._put(client)
        finally:
            self._producers.remove(client)

    async def finish(self) -> None:
        """Let the workers empty the queue, and check the balance."""
        self._start_worker()  # The others may know only nodes that were removed.
        client = self._scene.cluster.client(timeout=30.0)
        await client.process.start(self._check(client))

        for task in self._workers.values():
            if not task.cancel() and not task.cancelled():
                task.result()

    async def _put(self, client: SimulatedClient) -> None:
        number = len(self._allowed)
        self._allowed.append({0, 1})
        try:
            await client.queue(NAME).put(str(BASE**number))
        except Retryable, Permanent:
            self._allowed[number] = {0}
            raise
        self._allowed[number] = {1}

    def _replace_workers(self) -> None:
        if self._scene.is_stopped:
            return
        self._workers = {client: task for client, task in self._workers.items() if client.process.alive}
        for _ in range(WORKERS - len(self._workers)):
            self._start_worker()
        self._scene.cluster.after(0.5, self._replace_workers)

    def _start_worker(self) -> None:
        client = self._scene.cluster.client(timeout=self._random.choice((1.0, 5.0)))
        self._workers[client] = client.process.start(self._work(client))

    async def _work(self, client: SimulatedClient) -> None:
        scene = self._scene
        reached_ack = weakref.WeakSet[Job]()

        @client.transactional
        async def credit(tx: Transaction, job: Job) -> None:
            scene.count("credit run")
            await self._disturb(client)
            found = await tx.get(self._account)
            tx.put(self._account, str((int(found.value) if found else 0) + int(job.text)))
            tx.ack(job)
            reached_ack.add(job)
            await self._disturb(client)

        async def handle(job: Job) -> None:
            try:
                await credit(job)
            except OstrakaError as error:
                scene.count(f"credit {type(error).__name__}")
                # A handler may hide an error after `tx.ack`. Before that call, returning would report a success.
                if self._random.random() < 0.5 or job not in reached_ack:
                    raise
            except Exception as error:  # The worker would only log it.
                scene.fail("Q9", f"the transaction of {job} raised {error!r}")
            else:
                scene.count("credit committed")
                await self._disturb(client)

        queue = client.queue(NAME, ttl=TTL_S, backoff=self._backoff, max_deliveries=None)
        if self._random.random() < OWN_CLAIMS_SHARE:
            avoid_service(queue)
        while True:
            with suppress(NotUpgraded):
                await queue.run(handle, concurrency=4, stop_on_sigterm=False)
            await client.process.clock.sleep(1.0)

    async def _disturb(self, client: SimulatedClient) -> None:
        """Sometimes freeze or kill a worker, at this point of its handler or a few milliseconds later."""
        cluster = self._scene.cluster
        process = client.process
        fate = 3 * self._random.random()  # A handler has three such points.
        if self._scene.is_stopped or fate >= FREEZE_SHARE + KILL_SHARE:
            return

        def strike() -> None:
            if not process.alive or process.paused:
                return
            if fate < KILL_SHARE:
                self._scene.count("credit worker killed")
                process.kill()
                cluster.wires.break_connections(process)
            else:
                self._scene.count("credit worker frozen")
                process.pause()
                cluster.after(FROZEN_S, lambda: process.alive and process.resume())

        cluster.after(self._random.uniform(0, 0.01), strike)
        await process.clock.sleep(0.007)

    async def _check(self, client: SimulatedClient) -> None:
        scene = self._scene
        queue = client.queue(NAME, backoff=None, max_deliveries=None)
        end = scene.cluster.now + FINISHED_WITHIN_S
        await client.process.clock.sleep(FROZEN_S + 1)  # A frozen worker may still send its commit.
        while any(each.process.alive for each in self._producers) or await queue.size():
            if scene.cluster.now > end:
                return scene.fail("Q1", f"{await queue.stats()} remain {FINISHED_WITHIN_S} s after the faults")
            await client.process.clock.sleep(0.5)

        found = await client.get(self._account)
        balance = int(found.value) if found else 0
        for number, allowed in enumerate(self._allowed):
            balance, count = divmod(balance, BASE)
            scene.count("job credited", count)
            if count not in allowed:
                return scene.fail("Q9", f"the job of put {number} was credited {count} times instead of {allowed}")
        return None
