"""Starts the scrub of a local replica's store for `ostraka check`, and reports its progress. The reclaimer runs it."""

from collections.abc import Mapping

from ostraka._util.clock import Clock
from ostraka.v1.check_pb2 import ScrubReplicaRequest, ScrubReplicaResponse
from ostraka_server.base.levels import Level
from ostraka_server.services.consistency.hashing import POLL_S
from ostraka_server.services.hosting.hosted_group import HostedGroup

WAIT_S = 1.0
"""How long a request waits for the end of the scrub before it reports the progress."""


class Scrubber:
    """Serves `ScrubReplica` for the replicas of one node."""

    def __init__(self, hosted: Mapping[int, HostedGroup], clock: Clock) -> None:
        """Create the scrubber. `hosted` is a live mapping by group number."""
        self._hosted = hosted
        self._clock = clock

    async def scrub(self, request: ScrubReplicaRequest, timeout_s: float) -> ScrubReplicaResponse:
        """Begin a scrub if the request says so, and wait briefly for its end. The response has no header."""
        deadline = self._clock.now() + min(WAIT_S, timeout_s)
        if request.begin and (hosted := self._scrubbable_replica(request.shard)) is not None:
            async with hosted.flusher.busy:
                # The replica may have been removed, or have lost its store, during the wait for the flusher.
                if self._scrubbable_replica(request.shard) is hosted:
                    hosted.store.begin_scrub(even_if_small=True, for_check=True)
            hosted.flusher.flushed.set()  # This wakes the reclaimer.

        # A store that was reopened or replaced since the first request is verified anyway, so it needs no new scrub.
        while (hosted := self._scrubbable_replica(request.shard)) is not None:
            if not hosted.store.is_scrubbing:
                return ScrubReplicaResponse(state=ScrubReplicaResponse.VERIFIED, progress=1.0)
            if self._clock.now() >= deadline:
                progress = hosted.store.scrub.progress or 0.0
                return ScrubReplicaResponse(state=ScrubReplicaResponse.RUNNING, progress=progress)
            await self._clock.sleep(POLL_S)
        return ScrubReplicaResponse(state=ScrubReplicaResponse.UNABLE)

    def _scrubbable_replica(self, shard: int) -> HostedGroup | None:
        """Return the replica if it has a store of its own, and its shard's level has scrubs on request."""
        hosted = self._hosted.get(shard)
        if hosted is None or not hosted.has_own_store:
            return None
        return hosted if hosted.store.level >= Level.ROW_SUMS else None
