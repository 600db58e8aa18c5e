"""The workload of a queue with groups, deduplication keys and a periodic job.

Each acknowledgement of a grouped job appends to a log, and so does each transaction that adds one.

Q10 The jobs of a group end once each and in the order of their commits. None starts before its predecessors have ended.
Q11 The job that a put with a key returns starts after that put, so a copy that such jobs refresh ends up current.
Q12 No period gets two jobs, unless the plan distorts clocks.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from random import Random

from ostraka._aio.queue import Job, Queue
from ostraka._aio.queue.periodic import add_periodically
from ostraka._aio.queue.schedules import periodic_jobs
from ostraka._protocol.queue_keys import Keys
from ostraka._protocol.recipe_keys import GROUP
from ostraka.errors import OstrakaError, Permanent, QueueEmpty, Retryable
from ostraka.txn import Append, Enqueue, Increment, Put
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.recipes.context import Scene
from tests.simulation.stack.workloads.recipes.queues import OWN_CLAIMS_SHARE, avoid_service

NAME = "d"
TTL_S = 0.7
GROUPS = "g", "g/1", "h"
PERIOD_S = 2
FINISHED_WITHIN_S = 120.0


class OrderedJobs:
    """Adds jobs in transactions, and takes them with workers that fail, give up or die."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._random = scene.plan.random("ordered jobs")
        self._records = f"key {self._random.randrange(scene.plan.keys):03} ordered/"
        self._began = scene.cluster.now
        self._is_added: list[bool | None] = []
        """For each grouped job, whether its transaction has committed, or None if that is unknown."""
        self._ended_at_start: dict[int, int] = {}
        """For each grouped job, the lowest number of ended jobs that a worker saw in its group after taking it."""
        self._has_successors = False
        """Whether the cluster is known to be upgraded. Before that, a running job absorbs a put."""
        self._changes: list[tuple[int, int]] = []
        """Each confirmed version of the data, with the id of the job that was to copy it."""
        self._copied: dict[int, int] = {}
        """The version of the data that each acknowledged job has copied."""
        self._queues: dict[SimulatedClient, Queue] = {}
        self._steps: list[SimulatedClient] = []
        keys = Keys(NAME)
        lane = keys.lane(GROUP + b"g")
        scene.split_keys += [keys.failed, keys.later, keys.lane(GROUP + b"h"), lane + b"0000", lane + b"01"]

    async def step(self, client: SimulatedClient, random: Random) -> None:
        self._steps.append(client)
        try:
            adds = self._add(client), self._add(client), self._change(client), self._tick(client)
            works = [self._work(client) for _ in range(4)]
            for outcome in await asyncio.gather(*adds, *works, self._retry(client), return_exceptions=True):
                if isinstance(outcome, OstrakaError):
                    self._scene.count(f"ordered job {type(outcome).__name__}")
                elif outcome is not None:
                    raise outcome
        finally:
            self._steps.remove(client)

    async def finish(self) -> None:
        """Finish the remaining jobs, and compare the logs."""
        client = self._scene.cluster.client(timeout=30.0)
        await client.process.start(self._drain(client))
        await client.process.start(self._check_records(client))

    def _queue(self, client: SimulatedClient) -> Queue:
        if client not in self._queues:
            self._queues[client] = client.queue(NAME, ttl=TTL_S, backoff=(0.05, 0.2), max_deliveries=3)
            if self._random.random() < OWN_CLAIMS_SHARE:
                avoid_service(self._queues[client])
        return self._queues[client]

    async def _add(self, client: SimulatedClient) -> None:
        group = self._random.choice(GROUPS)
        number = len(self._is_added)
        self._is_added.append(None)
        job = Enqueue(NAME, str(number), group=group, delay=self._random.choice((0, 0, 0, 0.3)))
        # Another queue's job delays the commit after this one has got its id.
        others = [Enqueue(f"{NAME} other", "")] if self._random.random() < 0.3 else []
        try:
            await client.txn(then=[Append(self._log("added", group), job.value), job, *others])
        except Retryable, Permanent:
            self._is_added[number] = False
            raise
        self._is_added[number] = True
        self._has_successors |= group == GROUPS[-1]  # No split key parts its lane from that of the successor.

    async def _change(self, client: SimulatedClient) -> None:
        if self._has_successors and self._random.random() < 0.6:
            change, refresh = Increment(f"{self._records}data"), Enqueue(NAME, "refresh", key="data")
            done = await client.txn(then=[change, refresh])
            self._changes.append((done[change], done[refresh]))

    async def _tick(self, client: SimulatedClient) -> None:
        """Do what a worker with `every` does when it wakes up."""
        await add_periodically(self._queue(client)._mover, periodic_jobs({"tick": PERIOD_S}), only_once=True)

    async def _retry(self, client: SimulatedClient) -> None:
        if self._random.random() < 0.3:
            self._scene.count("group continued", await self._queue(client).retry_failed())

    def _log(self, kind: str, group: str) -> str:
        return f"{self._records}{kind}/{GROUPS.index(group)}/"

    async def _work(self, client: SimulatedClient) -> None:
        async with self._queue(client).take(0.5) as job:
            if job.group is not None:
                await self._work_in_group(client, job, job.group.decode())
            elif job.text == "tick":
                await job.ack(Increment(f"{self._records}ticks"))
            else:
                data = await client.get(f"{self._records}data")
                await client.process.clock.sleep(self._random.uniform(0, 0.5))
                await job.ack(Put(f"{self._records}copy", data.value if data else b""))
                self._copied[job.id] = data.json() if data else 0

    async def _work_in_group(self, client: SimulatedClient, job: Job, group: str) -> None:
        ended = await client.count(prefix=self._log("ended", group))
        self._ended_at_start[job.json()] = min(ended, self._ended_at_start.get(job.json(), ended))
        choice = 1.0 if self._scene.is_stopped else self._random.random()
        if choice < 0.1:
            return await job.release()
        if choice < 0.15:
            return await job.fail("for good")
        if choice < 0.22:  # To the cluster, this looks like a frozen worker.
            client._core.leasing.keeper.drop(job._claim.held)
            await client.process.clock.sleep(TTL_S + self._random.uniform(0, 0.6))
        await job.ack(Append(self._log("ended", group), job.value))
        return self._scene.count("grouped job acknowledged")

    async def _drain(self, client: SimulatedClient) -> None:
        cluster, queue = self._scene.cluster, self._queue(client)
        end = cluster.now + FINISHED_WITHIN_S
        while any(each.process.alive for each in self._steps) or await queue.jobs(limit=1):
            if cluster.now > end:
                return self._scene.fail("Q1", f"{await queue.jobs()} remain {FINISHED_WITHIN_S} s after the faults")
            await queue.retry_failed()
            with suppress(QueueEmpty):
                while True:
                    await self._work(client)
        return None

    async def _check_records(self, client: SimulatedClient) -> None:
        scene = self._scene
        logs = defaultdict[str, list[int]](list)
        async for row in client.range(prefix=self._records):
            logs[row.key.decode().rstrip("0123456789")].append(row.json())

        commits = Counter[int]()
        for group in GROUPS:
            added, ended = logs[self._log("added", group)], logs[self._log("ended", group)]
            commits.update(added)
            if added != ended:
                scene.fail("Q10", f"the jobs of group {group} were added as {added}, but have ended as {ended}")
            for index, number in enumerate(ended):
                if self._ended_at_start[number] < index:
                    scene.fail("Q10", f"job {number} of {ended} started after only {self._ended_at_start[number]}")
        for number, is_added in enumerate(self._is_added):
            if commits[number] not in ((0, 1) if is_added is None else (is_added,)):
                scene.fail("Q4", f"job {number} was added {commits[number]} times, but the result was {is_added}")

        for version, job_id in self._changes:
            if self._copied.get(job_id, version) < version:
                scene.fail("Q11", f"job {job_id} absorbed change {version}, but has copied {self._copied[job_id]}")

        data, copy, ticks = (sum(logs[self._records + name]) for name in ("data", "copy", "ticks"))
        if copy != data:
            scene.fail("Q11", f"the data has had {data} changes, but its copy only {copy}")
        periods = (scene.cluster.now - self._began) // PERIOD_S + 2
        if scene.has_true_clocks and ticks > periods:
            scene.fail("Q12", f"{periods} periods got {ticks} jobs")
