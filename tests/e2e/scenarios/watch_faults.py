"""Watchers follow a range under write load, through leader kills, a split and the replacement of a node.

Three watches of the SDK, one Watch RPC that resumes from its last position, and a final replay must each deliver
exactly the committed history. That history comes from a read at every revision, and must match the writers' results.
`python -m tests.e2e watch-faults` runs the full size.
"""

import asyncio
import random
from itertools import count

import grpc

from ostraka.errors import OutcomeUnknown, Retryable
from ostraka.txn import Put
from tests.e2e.checkers.watch_history import CommittedHistory, WriterResults, directory_of
from tests.e2e.harness import POLL_SECONDS, configured, until
from tests.e2e.scenarios.membership import SETTINGS, Operator
from tests.e2e.workloads.watch_stream import open_channel, read_batch, watch_prefix

PREFIX = b"watched/"
HALVES = (b"watched/a/", b"watched/b/")
"""The split separates these prefixes, so each has one sequence of revisions throughout."""
KEYS_PER_HALF = 8
WRITERS = 8
WRITER_PAUSE_S = 0.05
"""The average pause between a writer's requests. It limits the number of revisions that have to be read back."""
TIMEOUT_S = 20.0


async def follow_through_faults(directory, kills, seed=0):
    """Return figures, or raise AssertionError. The split follows half of the kills, and the replacement follows 3/4."""
    with configured(directory, settings=SETTINGS) as cluster:
        cluster.start()
        async with cluster.client(timeout=TIMEOUT_S) as client, cluster.client(timeout=TIMEOUT_S) as watching:
            await cluster.until_ready(client)
            start = await client.position()
            histories = [CommittedHistory(half, start.revision_of(half)) for half in HALVES]
            writers, watchers = _Writers(client, seed), _Watchers(cluster)
            async with asyncio.TaskGroup() as tasks:
                following = await watchers.start(tasks, watching)
                writing = [tasks.create_task(writers.run(number)) for number in range(WRITERS)]
                for number in range(kills):
                    if number == kills // 2:
                        await client.split(HALVES[1])
                    await _kill_leader(cluster, client, watchers, number, is_replaced=number == kills * 3 // 4)
                    await _read_history(client, histories)
                writers.is_stopped = True
                await asyncio.gather(*writing)
                await client.count(prefix=PREFIX)  # This waits until the cross-shard transactions are resolved.
                await watchers.receive(await writers.put_markers())
                for task in following:
                    task.cancel()
            end = await _read_history(client, histories)
            async with watching.watch(prefix=PREFIX, after=start, until=end, prev_kv=True) as replay:
                delivered = {**watchers.events, "the replay": [event async for event in replay]}
        committed = [event for history in histories for event in history.events]
        writers.results.check(committed)
        for name, events in delivered.items():
            assert all(directory_of(event.key) in HALVES for event in events), f"{name} delivered an unwatched key"
            for history in histories:
                history.check_watcher(name, events)
    return {
        "kills": kills,
        "shards": len(end.revisions),
        "events": len(committed),
        "watchers": len(delivered),
        "unknown writes": len(writers.results.unknown) + writers.results.unknown_deletes,
        "stream resumptions": watchers.resumptions,
    }


async def _kill_leader(cluster, client, watchers, number, *, is_replaced):
    """Kill the leader of one of the shards. Restart or replace it once all watchers have continued without it."""
    await watchers.advance()
    leaders = []

    async def has_leader():
        shards = (await client.shards()).shards
        leaders[:] = [each for each in cluster if each.endpoint == shards[number % len(shards)].leader_address]
        return bool(leaders)

    await until(has_leader, "the shard has a leader")
    (victim,) = leaders
    victim.kill()
    await watchers.advance()
    if is_replaced:
        cluster.retire(victim.name)
        new = cluster.join("n4", through=next(iter(cluster)))
        await Operator(cluster).admit(new, "replace", victim.name, new.name)
    else:
        victim.start()
    await cluster.until_ready(client)


async def _read_history(client, histories):
    """Extend the histories to the current position, and return that position."""
    position = await client.position()
    for history in histories:
        await history.read_through(client, position.revision_of(history.prefix))
    return position


class _Writers:
    """Sends puts, deletes, range deletes, transactions over both halves, and puts next to the watched range."""

    def __init__(self, client, seed):
        self.results = WriterResults()
        self.is_stopped = False
        self._client = client
        self._seed = seed
        self._values = (b"%d" % number for number in count())

    async def run(self, number):
        chance = random.Random(f"{self._seed} {number}")
        while not self.is_stopped:
            keys = [b"%s%d" % (half, chance.randrange(KEYS_PER_HALF)) for half in HALVES]
            key = chance.choice(keys)
            try:
                match chance.choices(("put", "txn", "delete", "clear", "outside"), (60, 15, 15, 3, 7))[0]:
                    case "put":
                        await self._put([key])
                    case "txn":
                        await self._put(keys)
                    case "delete":
                        await self._delete(directory_of(key), key=key)
                    case "clear":
                        await self._delete(directory_of(key), prefix=directory_of(key))
                    case "outside":
                        await self._client.put(chance.choice((b"watched", b"watched0")), b"")
            except Retryable, OutcomeUnknown:
                pass  # An unknown outcome has been recorded. Any other failed write must not appear.
            await asyncio.sleep(chance.uniform(0, 2 * WRITER_PAUSE_S))

    async def put_markers(self):
        """Put one more key into each half, and return these keys."""
        keys = [half + b"end" for half in HALVES]
        for key in keys:
            await self._put([key])
        return keys

    async def _put(self, keys):
        value = next(self._values)
        try:
            if len(keys) == 1:
                self.results.revisions[value] = (await self._client.put(keys[0], value)).revision
            else:
                await self._client.txn(then=[Put(key, value) for key in keys])
        except OutcomeUnknown:
            self.results.unknown[value] = keys
            raise
        self.results.applied[value] = keys

    async def _delete(self, half, **keys):
        try:
            result = await self._client.delete(**keys)
        except OutcomeUnknown:
            self.results.unknown_deletes += 1
            raise
        if result.deleted:
            self.results.deletes.append((half, result.revision, result.deleted))


class _Watchers:
    """Collects the events of several watchers of the whole range."""

    def __init__(self, cluster):
        self.events = {}
        self.resumptions = 0
        self._cluster = cluster

    async def start(self, tasks, client):
        """Start the watchers, and return their tasks. The client's balancer spreads its watches over the nodes."""
        position, following = (await client.position()).wire, []
        for number in range(len(self._cluster.members)):
            watch = await client.watch(prefix=PREFIX, prev_kv=True)
            following.append(self._follow_watch(watch, self.events.setdefault(f"watch {number}", [])))
        following.append(self._follow_stream(position, self.events.setdefault("the stream", [])))
        return [tasks.create_task(each) for each in following]

    async def advance(self):
        """Wait until every watcher has delivered more events in each half than can have been in flight."""

        def counts():
            return [
                sum(event.key.startswith(half) for event in events[starts[name] :])
                for name, events in self.events.items()
                for half in HALVES
            ]

        async def have_advanced():
            return min(counts()) > 3 * WRITERS

        starts = {name: len(events) for name, events in self.events.items()}
        await until(have_advanced, "every watcher delivers new events")

    async def receive(self, keys):
        """Wait until every watcher has delivered an event for each of these keys."""

        async def have_arrived():
            return all({event.key for event in events}.issuperset(keys) for events in self.events.values())

        await until(have_arrived, f"every watcher delivers {keys}")

    async def _follow_watch(self, watch, events):
        async with watch:
            async for event in watch:
                events.append(event)

    async def _follow_stream(self, position, events):
        for attempt in count():
            endpoints, is_served = self._cluster.endpoints, False
            async with open_channel(endpoints[attempt % len(endpoints)]) as channel:
                call = watch_prefix(channel, PREFIX, after=position, prev_kv=True)
                try:
                    while True:
                        batch, position = await read_batch(call)
                        events += batch
                        is_served = True
                except grpc.aio.AioRpcError as error:
                    if error.code() is not grpc.StatusCode.UNAVAILABLE:
                        raise
            self.resumptions += is_served
            await asyncio.sleep(POLL_SECONDS)
