"""Collects the tables of `ostraka top` and of the status page from all nodes."""

import asyncio
from typing import Final, NamedTuple

from ostraka._protocol.top import TABLES
from ostraka._transport import TOP, Transport, TransportError
from ostraka._transport.identity import OneCluster
from ostraka._util.background import Background
from ostraka._util.clock import Clock
from ostraka.v1.cluster_pb2 import Member
from ostraka.v1.top_pb2 import TopRequest, TopResponse
from ostraka_server.routing.activity import ranking
from ostraka_server.routing.activity.observer import Observer
from ostraka_server.services.access.guard import ClientCaller
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.services.status.steps import run_steps

POLL_SHARED_S: Final = 1.0
"""Equal requests that arrive within this time share one poll, which bounds the load that viewers can cause."""

SPARE_ROWS: Final = 20
"""Each node returns this many additional rows, because a row may rank higher in the sum than on any one node."""


class _Poll(NamedTuple):
    started_at: float
    task: asyncio.Task[TopResponse]


class ClusterTop:
    """The recent load of the cluster, as far as a viewer may see it."""

    def __init__(self, observer: Observer, status: NodeStatus, clients: Transport, clock: Clock) -> None:
        self._observer = observer
        self._status = status
        self._clients = clients
        self._clock = clock
        self._polls: dict[bytes, _Poll] = {}
        self._background = Background()

    async def report(self, request: TopRequest, viewer: ClientCaller | None) -> TopResponse:
        """Return the tables. A viewer of None is another node, which has restricted the request for its own viewer."""
        allowed = TopRequest()
        allowed.CopyFrom(request)
        is_restricted = False
        if viewer is not None and not viewer.may_see_users:
            is_restricted = True
            allowed.user = viewer.name

        if request.local:
            tables = await self._rank(allowed)
        else:
            tables = await asyncio.shield(self._shared_poll(allowed))

        # Viewers share the result of a poll, so each gets a copy.
        response = TopResponse()
        response.CopyFrom(tables)
        response.restricted = is_restricted

        # A restricted viewer sees only its own requests, and an anonymous one sees none.
        asks_for_other_user = request.HasField("user") and request.user != allowed.user
        if is_restricted and (not allowed.user or asks_for_other_user):
            for table in TABLES:
                response.ClearField(table)
        return response

    async def close(self) -> None:
        """Cancel the polls that are in flight."""
        await self._background.cancel()

    async def _rank(self, request: TopRequest) -> TopResponse:
        return await run_steps(ranking.rank(self._observer.samples, request))

    def _shared_poll(self, request: TopRequest) -> asyncio.Task[TopResponse]:
        now = self._clock.now()
        serialized = request.SerializeToString()
        self._polls = {key: poll for key, poll in self._polls.items() if now < poll.started_at + POLL_SHARED_S}
        if serialized not in self._polls:
            self._polls[serialized] = _Poll(now, self._background.start(self._poll(request)))
        return self._polls[serialized].task

    async def _poll(self, request: TopRequest) -> TopResponse:
        local = TopRequest()
        local.CopyFrom(request)
        local.local = True
        local.limit = ranking.row_limit(request) + SPARE_ROWS

        status = self._status
        members = [] if status.is_removed else status.members
        others = [member for member in members if member.node != status.name]
        responses = await asyncio.gather(*(self._fetch(member, local) for member in others))

        received = [response for response in responses if response is not None]
        merged = ranking.merge([await self._rank(local), *received], request)
        for member, response in zip(others, responses, strict=True):
            if response is None:
                merged.missing_nodes.append(member.node)
        return merged

    async def _fetch(self, member: Member, request: TopRequest) -> TopResponse | None:
        if not member.reachable:
            return None
        transport = OneCluster(self._clients, self._status.header.cluster)
        try:
            response = await TOP.call(transport, member.client_address, request, self._status.poll_timeout_s)
        except TransportError:
            return None

        # A restricted response means that the other node's client port has treated this node as anonymous.
        return None if response.restricted else response
