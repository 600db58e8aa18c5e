"""Reports large deletes and throttled users, in the node's log and as events."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from ostraka.clock import Clock
from ostraka.v1.access_pb2 import WRITE
from ostraka.v1.events_pb2 import ClusterEvent
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.access import audit
from ostraka_server.access.rate_limits import limit_in
from ostraka_server.access.rights import Need
from ostraka_server.access.text import show_range
from ostraka_server.activity.records import Record, Write
from ostraka_server.calls.call import Caller
from ostraka_server.events.kinds import PRIVATE, WARNING, Kind
from ostraka_server.logging_setup import fields

THROTTLED_AGAIN_S: Final = 300.0
"""How often a node reports a user who keeps being throttled."""

RANGES_MAX: Final = 3
"""The number of ranges that an event names."""


class RequestEvents:
    """Implements `activity.observer.Incidents`."""

    def __init__(
        self, node: str, record: Callable[[ClusterEvent], None], all_nodes_redact: Callable[[], bool], clock: Clock
    ) -> None:
        """Create the reporter. Until `all_nodes_redact`, events have no details: older nodes show them to monitors."""
        self._node = node
        self._record = record
        self._all_nodes_redact = all_nodes_redact
        self._clock = clock
        self._quiet_until: dict[str, float] = {}

    def deleted(self, record: Record, deletes: Sequence[Write]) -> None:
        places = list(dict.fromkeys(map(_place, deletes)))
        where = ", ".join(places[:RANGES_MAX])
        if len(places) > RANGES_MAX:
            where += f" and {len(places) - RANGES_MAX:,} more"

        client = _client(record.address)
        if record.is_certain:
            count = sum(each.deleted or 0 for each in deletes)
            revision = getattr(record.reply, record.reply.WhichOneof("result") or "delete").header.revision
            message = f"{client} deleted {count:,} keys{f' at revision {revision}' if revision else ''}: {where}."
            self._report(Kind.KEYS_DELETED, "large delete", message, record.user)
        else:
            message = f"{client} requested to delete {where}. The request was interrupted, but may have been applied."
            self._report(Kind.DELETE_INTERRUPTED, "interrupted delete", message, record.user)

    def throttled(self, client: Caller, rejection: Reply) -> None:
        (user, address) = client.origin(0)
        now = self._clock.now()
        if now < self._quiet_until.get(user, -inf):
            return
        self._quiet_until = {name: until for name, until in self._quiet_until.items() if now < until}
        self._quiet_until[user] = now + THROTTLED_AGAIN_S

        why = f"its user has reached the limit of {limit_in(rejection)} on {self._node}"
        self._report(Kind.USER_THROTTLED, "user throttled", f"{_client(address)} is throttled, because {why}.", user)

    def _report(self, kind: Kind, title: str, message: str, user: str) -> None:
        audit.log.log(logging.WARNING, title, extra=fields(user=user or None, detail=message))
        event = kind.event(message if self._all_nodes_redact() else PRIVATE[kind], WARNING, nodes=[self._node])
        event.user = user
        self._record(event)


def _client(address: str) -> str:
    return f"The client at {address}" if address else "A client"


def _place(write: Write) -> str:
    return (
        "the keys of a revoked lease" if write.action == "revoke" else show_range(Need(WRITE, write.start, write.end))
    )
