"""The client method that reads the cluster's event log."""

from typing import Final

from ostraka._core.calls.tracing import traced
from ostraka._core.state.base import BaseClient
from ostraka._core.state.core import Core
from ostraka._protocol.codec import Duration, seconds_of
from ostraka._transport import EVENTS
from ostraka._util.parsing.numbers import UINT64_LIMIT
from ostraka._util.waiting import until
from ostraka.v1.events_pb2 import ClusterEvent, EventsRequest, EventsResponse

POLL_S: Final = 0.5
"""How often a waiting client asks for new events. The requests go to different nodes, because one may be cut off."""


class EventMethods(BaseClient):
    """The part of the client that reads the event log."""

    @traced("events")
    async def events(
        self, *, after: int = 0, wait: Duration = 0, timeout: Duration | None = None
    ) -> list[ClusterEvent]:
        """Return the history of the cluster: failures, leader changes, moves, backups, changes of access and more.

        Any node can respond, even without a quorum. To follow the log without gaps or duplicates, pass the ID of the
        last event as `after`.

        Args:
            after: Return only the events with a greater ID.
            wait: If there are no such events, wait up to this many seconds for one.
            timeout: The time limit in seconds of each request. The default is the client's.

        Returns:
            The events in the order of their IDs. The events of an outage are recorded late, so sort them by `time_ms`
            for a timeline.

        Example:
            for event in await client.events():
                print(event.id, event.kind, event.message)
        """
        if isinstance(after, bool) or not isinstance(after, int):
            raise TypeError(f"after must be an int, not {type(after).__name__}")
        if not 0 <= after < UINT64_LIMIT:
            raise ValueError(f"after must be 0 or the ID of an event; got {after}")
        wait_s = seconds_of(wait)
        if not wait_s >= 0:
            raise ValueError(f"wait must not be negative; got {wait_s}")

        found: list[ClusterEvent] = []

        async def has_events() -> bool:
            response = await read_events(self._core, after, timeout)
            found.extend(response.events)
            return bool(found)

        await until(self._core.clock, has_events, self._core.clock.now() + wait_s, poll_s=POLL_S)
        return found


async def read_events(core: Core, after: int, timeout: Duration | None = None) -> EventsResponse:
    """Return all pages after an ID as one response, which otherwise describes the node that has sent the last page."""
    events: list[ClusterEvent] = []
    while True:
        last_id = events[-1].id if events else after
        page = await core.call(EVENTS, EventsRequest(after=last_id), timeout)
        events.extend(page.events)
        if not page.more:
            return EventsResponse(header=page.header, events=events, stale=page.stale, unrecorded=page.unrecorded)
