"""The workload of the work queue. Each acknowledgement appends to the job's record, in the same transaction.

Q1  No job is lost: after the faults, every job that was added is acknowledged, and the queue has no jobs or claims.
Q2  No job is acknowledged twice.
Q3  The deliveries of a job have different numbers, and no acknowledgement succeeds after a later delivery.
Q4  Errors are truthful: a job that was "not added" is never delivered, and a rejected acknowledgement has no effect.
Q9  A job is not delivered while another worker relies on a claim on it, unless the plan distorts clocks.

Most clients get their jobs from a node. The others claim them themselves, as the clients of earlier releases do.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from ostraka._aio.queue import Job, Queue
from ostraka._protocol.queue_keys import Entry, Keys, take_id_of
from ostraka.errors import OstrakaError, Permanent, QueueEmpty, Retryable
from ostraka.txn import Increment, Put
from ostraka_server.services.queues.matcher import Matcher
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.recipes.context import Scene

NAME = "a"
TTLS_S = 0.7, 3.0
WAITS_S = 0.0, 0.5, 3.0
FINISHED_WITHIN_S = 90.0
OWN_CLAIMS_SHARE = 0.25


def avoid_service(queue: Queue) -> None:
    """Make a queue object claim its jobs itself, so that it competes with the node as a former leader would."""
    dispatcher = queue._dispatcher
    dispatcher._line = Matcher(dispatcher._claimant.mover.client, queue._keys)


@dataclass
class _History:
    """The clients' observations of one job."""

    is_added: bool | None = None
    """None while the outcome of the put is unknown."""
    deliveries: set[int] = field(default_factory=set)
    acknowledged: int = 0
    """The delivery whose acknowledgement was confirmed."""
    rejected: set[int] = field(default_factory=set)
    unrecorded: set[int] = field(default_factory=set)
    """The deliveries that may have been acknowledged without a record."""
    latest: Job | None = None


class Queues:
    """Puts jobs, and takes them with workers that acknowledge, release, stall or are cancelled."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._keys = keys = Keys(NAME)
        self._records = f"key {scene.plan.random('queue').randrange(scene.plan.keys):03} queue/"
        self._jobs: list[_History] = []
        self._queues: dict[SimulatedClient, Queue] = {}
        self._steps: list[SimulatedClient] = []
        """The client of each step that is running."""
        scene.split_keys += [keys.jobs, keys.job(3) + b"/", keys.job(6), keys.job(12) + b"/"]

    async def step(self, client: SimulatedClient, random: Random) -> None:
        if client not in self._queues:
            self._queues[client] = client.queue(NAME, ttl=random.choice(TTLS_S), backoff=None, max_deliveries=None)
            self._queues[client]._keys.ready = self._ready_key  # type: ignore[method-assign]
            if random.random() < OWN_CLAIMS_SHARE:
                avoid_service(self._queues[client])
        queue = self._queues[client]
        self._steps.append(client)
        try:
            puts = [self._put(queue) for _ in range(random.randint(0, 2))]
            await asyncio.gather(*puts, *(self._work(client, random) for _ in range(random.randint(1, 2))))
        finally:
            self._steps.remove(client)

    async def finish(self) -> None:
        """Acknowledge the remaining jobs, and compare the records with what the clients have observed."""
        client = self._scene.cluster.client(timeout=30.0)
        await client.process.start(self._drain(client))
        await client.process.start(self._check_records(client))

    def _ready_key(self, entry: Entry) -> bytes:
        """Give every third job the key of release 0.3, which is known in advance, so that a split can follow it."""
        return self._keys.ready(entry if entry.id % 3 else Entry(entry.id))

    async def _put(self, queue: Queue) -> None:
        self._jobs.append(history := _History())
        try:
            await queue.put(str(len(self._jobs) - 1))
            history.is_added = True
        except Retryable, Permanent:
            history.is_added = False
        except OstrakaError:
            self._scene.count("job perhaps added")

    async def _work(self, client: SimulatedClient, random: Random) -> None:
        scene, clock, queue = self._scene, client.process.clock, self._queues[client]
        take = asyncio.ensure_future(queue.take(random.choice(WAITS_S)))
        if random.random() < 0.15:
            clock.call_at(clock.now() + random.expovariate(100), take.cancel)
        await asyncio.wait([take])
        if take.cancelled():
            return scene.count("take cancelled")
        try:
            job = self._delivered(take.result())
            if (choice := random.random()) < 0.15:
                return await job.release()
            if choice < 0.4 and not scene.is_stopped:  # To the cluster, this looks like a paused process.
                client._core.leasing.keeper.drop(job._claim.held)
                await clock.sleep(queue._ttl + random.uniform(0, 0.6))
            await clock.sleep(random.uniform(0, 0.3))
            while random.random() < 0.4:
                if (following := await self._ack_and_take(queue, job)) is None:
                    return None
                job = self._delivered(following)
            await self._ack(job)
        except OstrakaError as error:
            scene.count(f"queue {type(error).__name__}")
        return None

    def _delivered(self, job: Job) -> Job:
        history = self._jobs[job.json()]
        if job.deliveries in history.deliveries or 0 < history.acknowledged < job.deliveries:
            self._scene.fail("Q3", f"{job} follows {history}")
        if (other := history.latest) is not None and self._scene.has_true_clocks and _is_relied_on(other):
            self._scene.fail("Q9", f"{job} was delivered while the worker of {other} relies on its claim")
        history.deliveries.add(job.deliveries)
        history.latest = job
        self._scene.count("job from a node", bool(take_id_of(job._claim.owner)))
        self._scene.count("job redelivered", job.deliveries > 1)
        return job

    async def _ack(self, job: Job) -> None:
        history, count = self._jobs[job.json()], Increment(f"{self._records}{job.text}/acks")
        async with job:
            try:
                done = await job.ack(count, Put(f"{self._records}{job.text}/delivery", str(job.deliveries)))
            except Retryable, Permanent:
                history.rejected.add(job.deliveries)
                raise
        history.acknowledged = job.deliveries
        if done[count] != 1:
            self._scene.fail("Q2", f"{job} was acknowledged {done[count]} times")
        if job.deliveries < max(history.deliveries):
            self._scene.fail("Q3", f"{job} was acknowledged after delivery {max(history.deliveries)}")
        self._scene.count("job acknowledged")

    async def _ack_and_take(self, queue: Queue, job: Job) -> Job | None:
        """Acknowledge a job as `Queue.run` does. That writes no record."""
        history = self._jobs[job.json()]
        history.unrecorded.add(job.deliveries)
        async with job:
            try:
                following = await queue._ack_and_take(job)
            except Retryable, Permanent:
                history.unrecorded.remove(job.deliveries)
                raise
        if history.acknowledged or job.deliveries < max(history.deliveries):
            self._scene.fail("Q2" if history.acknowledged else "Q3", f"{job} was acknowledged after {history}")
        history.acknowledged = job.deliveries
        self._scene.count("job taken with an acknowledgement", following is not None)
        return following

    async def _drain(self, client: SimulatedClient) -> None:
        cluster, queue = self._scene.cluster, client.queue(NAME, backoff=None, max_deliveries=None)
        end = cluster.now + FINISHED_WITHIN_S
        while any(each.process.alive for each in self._steps) or await client.count(prefix=self._keys.jobs):
            if cluster.now > end:
                return self._scene.fail(
                    "Q1", f"{await queue.size()} jobs remain {FINISHED_WITHIN_S} s after the faults"
                )
            with suppress(QueueEmpty):
                while True:
                    await self._ack(self._delivered(await queue.take(0.5)))
        return None

    async def _check_records(self, client: SimulatedClient) -> None:
        records = {row.key.decode(): row.json() async for row in client.range(prefix=self._records)}
        for number, history in enumerate(self._jobs):
            acks, delivery = (records.get(f"{self._records}{number}/{each}", 0) for each in ("acks", "delivery"))
            is_unrecorded = max(history.deliveries, default=0) in history.unrecorded
            problems = {
                "Q1": not acks and (history.is_added or history.deliveries) and not is_unrecorded,
                "Q2": acks + (history.acknowledged in history.unrecorded) > 1,
                "Q3": acks and delivery != max(history.deliveries),
                "Q4": delivery in history.rejected or (acks and history.is_added is False),
            }
            for rule in filter(problems.get, problems):
                self._scene.fail(rule, f"job {number} has {acks} acknowledgements, by delivery {delivery}: {history}")


def _is_relied_on(job: Job) -> bool:
    claim = job._claim
    return claim.acks_automatically and not (claim.is_finished or claim.is_lost)
