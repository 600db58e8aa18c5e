"""Reports large deletes and throttled users, in the node's log and as events."""

import logging
from math import ceil, inf
from typing import Final, Protocol

from ostraka._util.clock import Clock
from ostraka._util.phrases import counted
from ostraka.v1.access_pb2 import WRITE
from ostraka.v1.events_pb2 import ClusterEvent
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls.call import Caller
from ostraka_server.routing.activity.deletions import PLACES_MAX, Deletion
from ostraka_server.services.access import audit
from ostraka_server.services.access.rate_limits import limit_in
from ostraka_server.services.access.rights import Need
from ostraka_server.services.access.text import show, show_range
from ostraka_server.services.events.kinds import WARNING, Kind

THROTTLED_AGAIN_S: Final = 300.0
"""How often a node reports a user who keeps being throttled."""


class RecordEvent(Protocol):
    """Records an event that happened `age_s` ago."""

    def __call__(self, event: ClusterEvent, *, age_s: float) -> None: ...


class RequestEvents:
    """Implements `activity.observer.Incidents`."""

    def __init__(self, node: str, record: RecordEvent, clock: Clock) -> None:
        self._node = node
        self._record = record
        self._clock = clock
        self._quiet_until: dict[str, float] = {}
        """The time before which each throttled user is not reported again."""

    def deleted(self, deletion: Deletion) -> None:
        if deletion.requests > 1:
            seconds = max(1, ceil(deletion.ended_at - deletion.began_at))
            how = f" with {deletion.requests:,} requests within {seconds} s"
        else:
            how = f" at revision {deletion.revision}" if deletion.revision else ""
        message = f"{_client(deletion.address)} deleted {counted(deletion.keys, 'key')}{how}: {_places(deletion)}."

        # The event has the time of the first delete, because an operator restores the state before it.
        self._report(Kind.KEYS_DELETED, "large delete", message, deletion.user, self._clock.now() - deletion.began_at)

    def interrupted(self, deletion: Deletion) -> None:
        request = f"{_client(deletion.address)} requested to delete {_places(deletion)}"
        message = f"{request}. The request was interrupted, but may have been applied."
        self._report(Kind.DELETE_INTERRUPTED, "interrupted delete", message, deletion.user)

    def throttled(self, client: Caller, rejection: Reply) -> None:
        user, address = client.origin(0)  # This is the sender of the first operation.
        now = self._clock.now()
        if now < self._quiet_until.get(user, -inf):
            return
        self._quiet_until = {name: until for name, until in self._quiet_until.items() if now < until}
        self._quiet_until[user] = now + THROTTLED_AGAIN_S

        why = f"its user has reached the limit of {limit_in(rejection)} on {self._node}"
        self._report(Kind.USER_THROTTLED, "user throttled", f"{_client(address)} is throttled, because {why}.", user)

    def _report(self, kind: Kind, title: str, message: str, user: str, age_s: float = 0.0) -> None:
        audit.log.log(logging.WARNING, title, extra=fields(user=user or None, detail=message))
        event = kind.event(message, WARNING, nodes=[self._node])
        event.user = user
        self._record(event, age_s=age_s)


def _client(address: str) -> str:
    return f"The client at {address}" if address else "A client"


def _places(deletion: Deletion) -> str:
    if len(deletion.places) <= PLACES_MAX:
        places = [show_range(Need(WRITE, start, end)) for start, end in deletion.places]
    elif deletion.highest is None:
        places = [f"keys from {show(deletion.lowest)} on"]
    else:
        places = [f"keys between {show(deletion.lowest)} and {show(deletion.highest)}"]

    if deletion.ends_leases:
        places.append("the keys of a revoked lease or a released lock")
    return ", ".join(places)
