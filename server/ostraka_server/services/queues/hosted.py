"""One queue on the node that dispatches it: its line of takes, and what makes a take safe to retry."""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from typing import Final

from ostraka._aio.queue.claims import Claim, Claimant, claim_again
from ostraka._aio.queue.line import Taker
from ostraka._aio.queue.moves import UNUSED, all_of
from ostraka._core.state.base import core_of
from ostraka._protocol.queue_keys import CLAIM, Keys, take_id_of
from ostraka._util.background import ignore_outcome, shielded
from ostraka._util.clock import Interrupt, interruptible
from ostraka.errors import OstrakaError, Retryable
from ostraka_server.services.queues.clients import LocalClient
from ostraka_server.services.queues.matcher import Matcher

REMEMBERED_JOBS_MAX: Final = 50_000
"""The number of jobs, in all queues, for which a node remembers the take. A retry of an older take gets a new job."""
SEARCH_PAGE_KEYS: Final = 500
"""The search for existing claims ends at the first page of this size that has none."""


class RecentTakes:
    """The keys of the jobs that the latest takes have claimed, by the queue's name and the take's id."""

    def __init__(self) -> None:
        self._jobs = OrderedDict[tuple[bytes, int], Sequence[bytes]]()
        self._size = 0

    def get(self, queue: bytes, take_id: int) -> Sequence[bytes] | None:
        """Return the jobs of a take, or None if the take is unknown. A withdrawn take may have an empty list."""
        return self._jobs.get((queue, take_id))

    def put(self, queue: bytes, take_id: int, jobs: Sequence[bytes]) -> None:
        """Record the jobs of a take, and forget the oldest takes if necessary."""
        previous = self._jobs.pop((queue, take_id), None)
        if previous is not None:
            self._size -= _size_of(previous)
        self._jobs[queue, take_id] = jobs
        self._size += _size_of(jobs)

        while self._size > REMEMBERED_JOBS_MAX:
            _, oldest = self._jobs.popitem(last=False)
            self._size -= _size_of(oldest)


def _size_of(jobs: Sequence[bytes]) -> int:
    """Return how much a take counts toward `REMEMBERED_JOBS_MAX`. A take without jobs needs memory too."""
    return max(1, len(jobs))


class HostedQueue:
    """Serves the takes of one queue. It is replaced whenever another node may have dispatched the queue."""

    def __init__(self, client: LocalClient, keys: Keys, recent: RecentTakes) -> None:
        """Create the queue. `client` reads it and promotes its delayed jobs, but creates no claims."""
        self._client = client
        self._keys = keys
        self._recent = recent
        self._matcher = Matcher(client, keys)
        self._attempts: dict[int, Interrupt] = {}
        """The attempt that is running, for each take id."""
        self._search: asyncio.Task[None] | None = None
        """The search for the claims that existed before this node began to dispatch the queue."""

    async def take(self, taker: Taker, wait_s: float) -> list[Claim] | None:
        """Return the claims of a take. Raises OstrakaError.

        Return None for a retry whose earlier attempt was withdrawn or no longer holds any of its jobs.
        """
        clock = core_of(self._client).clock
        take_id = taker.claimant.take_id
        if not take_id:
            return await self._matcher.wait(taker, wait_s)

        deadline = clock.now() + wait_s
        async with interruptible() as attempt:
            self._end_attempt(take_id)
            self._attempts[take_id] = attempt
            try:
                return await self._take_once(taker, deadline)
            finally:
                if self._attempts.get(take_id) is attempt:
                    del self._attempts[take_id]

        # This is reached only if `_end_attempt` has interrupted the block.
        raise Retryable(f"the take from {self._keys} was repeated or withdrawn by a later request")

    async def withdraw(self, claimant: Claimant) -> bool:
        """End a take, and return its jobs unused. Return whether it had any."""
        name = self._keys.raw_name
        take_id = claimant.take_id
        self._end_attempt(take_id)
        await self._await_existing_claims()
        jobs = self._recent.get(name, take_id)
        if jobs is None:
            self._recent.put(name, take_id, ())  # An attempt that arrives after this withdrawal must get no job.
            return False

        releases = [claim.release(UNUSED) for claim in await self._claim_again(claimant, jobs)]
        outcomes = [await shielded(release) for release in releases if release is not None]
        return any(outcomes)

    async def _take_once(self, taker: Taker, deadline: float) -> list[Claim] | None:
        """Claim new jobs for a take with an id, unless an earlier attempt with that id has been recorded."""
        name = self._keys.raw_name
        take_id = taker.claimant.take_id
        clock = core_of(self._client).clock
        await self._await_existing_claims()
        jobs = self._recent.get(name, take_id)
        if jobs is not None:  # This is a retry. It gets no other jobs, because nobody might receive them.
            claims = await self._claim_again(taker.claimant, jobs)
            return claims or None

        claims = await self._matcher.wait(taker, max(0.0, deadline - clock.now()))
        if claims:
            self._recent.put(name, take_id, [claim.job.key for claim in claims])
        return claims

    def _end_attempt(self, take_id: int) -> None:
        attempt = self._attempts.pop(take_id, None)
        if attempt is not None:
            attempt.fire()

    async def _claim_again(self, claimant: Claimant, jobs: Sequence[bytes]) -> list[Claim]:
        """Return the claims that a take still holds on these jobs."""
        claims = await all_of(claim_again(claimant, job) for job in jobs)
        return [claim for claim in claims if claim]

    async def _await_existing_claims(self) -> None:
        """Wait until the claims that predate this object are in `_recent`. A failed search is started again."""
        search = self._search
        has_failed = search is not None and search.done() and (search.cancelled() or search.exception() is not None)
        if search is None or has_failed:
            search = core_of(self._client).watching.background.start(self._find_claims())
            self._search = search
            ignore_outcome(search)
        try:
            await shielded(search)
        except OstrakaError as error:
            raise error.again() from None

    async def _find_claims(self) -> None:
        """Record which take holds each existing claim, so that a retry at this node gets the same jobs."""
        keys = self._keys
        jobs = defaultdict[int, list[bytes]](list)
        scan = self._client.range(prefix=keys.jobs, page_size=SEARCH_PAGE_KEYS, keys_only=True)
        while True:
            claims = [row.key for row in await scan.page() if row.key.endswith(CLAIM)]
            if not claims:
                break
            for claim in filter(None, await self._client.get_many(claims)):
                jobs[take_id_of(claim.value)].append(claim.key.removesuffix(CLAIM))

        jobs.pop(0, None)  # These claims belong to takes without an id.
        for take_id, claimed in jobs.items():
            self._recent.put(keys.raw_name, take_id, claimed)
