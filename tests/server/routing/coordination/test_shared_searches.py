"""Concurrent requests share a search for a snapshot, but one that has begun only if it has what they need."""

import asyncio

from ostraka.v1.snapshot_pb2 import CutResponse
from ostraka_server.routing.coordination.shared_searches import KEPT_S, SharedSearches, States
from tests.rigs.clocks import VirtualClock, turns, virtual_time


class Requests:
    """Starts requests whose searches return their own number once the test ends them."""

    def __init__(self, clock: VirtualClock) -> None:
        self._shared = SharedSearches(clock)
        self.searches: list[asyncio.Event] = []

    async def start(self, key: str = "keys", needed: int = 0) -> asyncio.Task[States]:
        task = asyncio.create_task(self._shared.run(key, self._search, {0: needed} if needed else {}))
        await turns()
        return task

    async def end(self, number: int) -> None:
        self.searches[number].set()
        await turns()

    async def _search(self) -> States:
        number = len(self.searches)
        self.searches.append(asyncio.Event())
        await self.searches[number].wait()
        return [CutResponse(now=number, revision=10 * (number + 1))]


@virtual_time
async def test_the_requests_that_arrive_during_a_search_share_the_next_one(clock: VirtualClock) -> None:
    requests = Requests(clock)
    tasks = [await requests.start(key) for key in ("keys", "other keys", "keys", "keys")]
    for number in range(3):
        await requests.end(number)
    assert [task.result()[0].now for task in tasks] == [0, 1, 2, 2]


@virtual_time
async def test_a_request_for_revisions_shares_a_running_or_recent_search_that_includes_them(clock) -> None:
    requests = Requests(clock)
    tasks = [await requests.start(needed=revision) for revision in (5, 4, 6)]
    for number in range(2):
        await requests.end(number)
    tasks += [await requests.start(needed=20), await requests.start()]
    await requests.end(2)
    await clock.sleep(KEPT_S)
    tasks.append(await requests.start(needed=1))
    await requests.end(3)
    assert [task.result()[0].now for task in tasks] == [0, 0, 1, 1, 2, 3]


@virtual_time
async def test_a_withdrawn_request_does_not_fail_those_that_have_joined_it(clock: VirtualClock) -> None:
    requests = Requests(clock)
    _, owner, joined = [await requests.start() for _ in range(3)]
    await requests.end(0)
    owner.cancel()
    await turns()
    await requests.end(2)
    assert joined.result()[0].now == 2
