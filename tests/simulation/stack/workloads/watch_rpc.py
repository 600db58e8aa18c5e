"""A client of a node's Watch RPC, whose watches share the node's feeds. The SDK's watches do not use those."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Any, NoReturn, cast

from ostraka._aio.watches.delivery import events_of
from ostraka._protocol.feed.feed import Batch, InitialPage
from ostraka._protocol.position import Position
from ostraka._protocol.values import Event
from ostraka.errors import Compacted, OstrakaError, ServerFault, Status
from ostraka.v1.watch_pb2 import WatchRequest, WatchResponse
from tests.simulation.stack.checkers.watches import Watched
from tests.simulation.stack.simulator.host import Host

_RESUMABLE = Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.FAILED_PRECONDITION
"""The last one is for a cluster whose feature level has no watches yet."""


class _Aborted(Exception):
    pass


class WatchRpc:
    """One RPC, and its server context. The node sends a response only after the previous one has been taken."""

    def __init__(self, host: Host, watched: Watched) -> None:
        self.position: Position | None = None
        """The position after the events that have been taken."""
        self.error: OstrakaError | None = None
        """The error that has ended the RPC, unless a client would resume the watch on another node."""
        self._has_begun = False
        self._responses = asyncio.Queue[tuple[list[Event], Position | None]](1)
        self._task = host.process.start(self._serve(host, _request_for(watched)))

    @property
    def has_ended(self) -> bool:
        return self._task.done() and self._responses.empty()

    def take(self) -> list[Event] | None:
        """Return the events of the next response, or None if it has not arrived."""
        if self._task.done() and not self._task.cancelled():
            self._task.result()
        if self._responses.empty():
            return None
        events, self.position = self._responses.get_nowait()
        return events

    def close(self) -> None:
        self._task.cancel()

    async def abort(self, code: Status, details: str = "", trailing_metadata: object = ()) -> NoReturn:
        # An overloaded node may reject a new watch like any other request, but must not end a running one.
        is_rejected = code is Status.RESOURCE_EXHAUSTED and not self._has_begun
        if code not in _RESUMABLE and not is_rejected:
            is_compacted = code is Status.OUT_OF_RANGE and "compacted" in details
            self.error = Compacted(details) if is_compacted else ServerFault(f"{code}: {details}")
        raise _Aborted

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        pass

    async def _serve(self, host: Host, request: WatchRequest) -> None:
        stream = cast(AsyncGenerator[WatchResponse], host.up.node.services.watch.Watch(request, cast(Any, self)))
        events: list[Event] = []
        with suppress(_Aborted):
            async with aclosing(stream):
                async for response in stream:
                    self._has_begun = True
                    batch = (
                        InitialPage(response.events, False) if response.initial else Batch(b"", b"", response.events, 0)
                    )
                    received = zip(events_of(batch), response.events, strict=True)
                    events += [event._replace(more=sent.more) for event, sent in received]
                    if not response.fragment:
                        position = Position(response.position) if response.HasField("position") else None
                        await self._responses.put((events, position))
                        events = []


def _request_for(watched: Watched) -> WatchRequest:
    start, end = watched.keys.start, watched.keys.end
    return WatchRequest(
        key=start,
        range_end=b"" if end == start + b"\0" else end or b"\0",
        after=watched.after and watched.after.wire,
        initial=watched.initial,
        prev_kv=watched.prev_kv,
        unordered=not watched.ordered,
        no_puts=watched.only == "delete",
        no_deletes=watched.only == "put",
    )
