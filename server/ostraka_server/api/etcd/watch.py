"""etcd's Watch service. Each watch is a loop of `changes` requests, and the watches of a stream share one queue.

DESIGN.md has the invariants.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from math import inf
from operator import itemgetter
from typing import Any, Final, TypeAlias

from ostraka._shared.background import forget_cancellation
from ostraka.clock import Timer, next_turn
from ostraka.errors import Status
from ostraka.v1.common_pb2 import COMPACTED
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse, Event
from ostraka_server.api.etcd.changes import LEADERLESS_S, ChangeReader, outage_error
from ostraka_server.api.etcd.errors import EtcdError, Known, WatchRejection, cancel_reason, from_reply
from ostraka_server.api.etcd.keyspace import LOWEST_KEY, Keyspace, Rpc
from ostraka_server.api.etcd.large.memory import Reservation
from ostraka_server.api.etcd.large.parts import Parted
from ostraka_server.api.etcd.large.sorter import PART_BYTES, Ranked, Sorter
from ostraka_server.api.etcd.runs import in_parts
from ostraka_server.calls.call import current_caller
from ostraka_server.calls.unsent import Backlog
from ostraka_server.commands.bounds import FROM_KEY_ON
from ostraka_server.commands.table import CHANGES
from ostraka_server.wire import etcd_pb2 as etcd

NO_WATCH: Final = -1
"""The watch id of a rejection, and of a progress response that applies to the whole stream."""

WATCHES_PER_STREAM_MAX: Final = 100_000
"""This is above the default of `limits.watches_max`, because etcd's Go client puts all its watches on one stream."""

WATCHES_PER_ITERATION: Final = 256
"""The number of a stream's watches that one iteration of the event loop restarts or ends."""

REQUESTS_AHEAD_MAX: Final = 64
"""The number of a stream's requests that are read before they are handled. They share one read index."""

QUEUED_BYTES_MAX: Final = 4 << 20
"""A stream accepts no further events or requests while its unsent responses have this size."""

RESPONSE_OVERHEAD_BYTES: Final = 500
"""The estimated memory of a queued response, apart from its encoded size."""

FRAGMENT_BYTES_MAX: Final = 3 << 19
"""The size at which the events of a watch that allows fragments are divided."""

LEADER_CHECK_INTERVAL_S: Final = 1.0

_Response: TypeAlias = etcd.WatchResponse | Parted[etcd.WatchResponse]


class WatchService:
    """Implements etcd's Watch service."""

    def __init__(self, keyspace: Keyspace, progress_interval_s: float) -> None:
        self._keyspace = keyspace
        self._progress_interval_s = progress_interval_s
        self._leader_check = _LeaderCheck(keyspace)

    async def watch(self, requests: AsyncIterator[etcd.WatchRequest], rpc: Rpc) -> AsyncGenerator[_Response]:
        """Serve one stream. It continues after the last request, until it fails or the generator is closed."""
        stream = _Stream(self._keyspace, rpc, self._progress_interval_s)
        try:
            stream.start(requests)
            if rpc.requires_leader:
                self._leader_check.add(stream)
            while True:
                yield await stream.next_response()
        finally:
            self._leader_check.discard(stream)
            stream.close()
            stream.discard_responses()


class _LeaderCheck:
    """Ends the streams that require a leader when there is none. Their watches notice that too, but they may have none.

    All streams share one timer, so an idle stream costs no CPU time.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._added_at: dict[_Stream, float] = {}
        self._led_at = -inf
        self._timer: Timer | None = None

    def add(self, stream: _Stream) -> None:
        self._added_at[stream] = self._keyspace.clock.now()
        if self._timer is None:
            self._check()

    def discard(self, stream: _Stream) -> None:
        self._added_at.pop(stream, None)

    def _check(self) -> None:
        keyspace, now = self._keyspace, self._keyspace.clock.now()
        if keyspace.has_leader:
            self._led_at = now
        elif now >= self._led_at + LEADERLESS_S:
            for stream in [each for each, added_at in self._added_at.items() if now >= added_at + LEADERLESS_S]:
                del self._added_at[stream]
                keyspace.gateway.stream_intake.run(partial(stream.fail, outage_error(keyspace)))
        self._timer = keyspace.clock.call_at(now + LEADER_CHECK_INTERVAL_S, self._check) if self._added_at else None


@dataclass(slots=True, eq=False)
class _Watch:
    id: int
    options: etcd.WatchCreateRequest
    request: ChangesRequest
    """The native range and filters."""
    start: int
    """The first revision whose events the client wants."""
    through: int
    """Every event up to this revision has been queued, and no later one."""
    target: int
    """A revision to reach without waiting for a change."""
    task: asyncio.Task[None] | None = None
    is_polling: bool = False
    """Whether the watch has a request in flight that may wait for a change."""
    had_events: bool = False
    """Whether it has queued events in the current progress interval."""
    owes_progress: bool = False
    is_closed: bool = False
    """Whether the client has been sent its cancellation."""


class _Outbox:
    """The unsent responses of a stream, in order, each with the watch to which it belongs."""

    def __init__(self, backlog: Backlog | None) -> None:
        self.backlog = backlog
        self._queue: deque[tuple[_Watch | None, _Response, int] | Reservation] = deque()
        self._is_discarded = False
        self._size_bytes = 0
        self._failures: list[BaseException] = []
        self._filled, self._drained = asyncio.Event(), asyncio.Event()

    @property
    def is_full(self) -> bool:
        is_short_of_memory = self.backlog is not None and self.backlog.unsent.is_exhausted
        return self._size_bytes >= (1 if is_short_of_memory else QUEUED_BYTES_MAX)

    def add(self, watch: _Watch | None, response: _Response) -> None:
        size = RESPONSE_OVERHEAD_BYTES + (response.size if isinstance(response, Parted) else response.ByteSize())
        self._queue.append((watch, response, size))
        self._size_bytes += size
        self._count(response, size)
        self._filled.set()

    def release_when_sent(self, room: Reservation) -> None:
        """Release the memory of the last responses when the client has read them, or the stream has ended."""
        self._queue.append(room)
        self._filled.set()
        if self._is_discarded:
            self.discard()

    def discard(self) -> None:
        while self._queue:
            if isinstance(entry := self._queue.pop(), Reservation):
                entry.release()
            else:
                self._count(entry[1], -entry[2])
        self._is_discarded = True

    def fail(self, failure: BaseException) -> None:
        """Make `take` raise an exception once the queued responses have been taken."""
        self._failures = self._failures or [failure]
        self._filled.set()

    async def wait_for_space(self) -> None:
        while self.is_full:
            self._drained.clear()
            await self._drained.wait()

    async def take(self) -> tuple[_Watch | None, _Response]:
        """Return the next response. The previous one must have been sent."""
        while True:
            while not self._queue:
                if self._failures:
                    raise self._failures.pop()  # Its traceback refers to this object.
                self._filled.clear()
                await self._filled.wait()
            if not isinstance(entry := self._queue.popleft(), Reservation):
                break
            entry.release()
        watch, response, size = entry
        self._size_bytes -= size
        self._count(response, -size)
        if not self.is_full:
            self._drained.set()
        return watch, response

    def _count(self, response: _Response, size: int) -> None:
        """Update the backlog. A `Parted` response is counted by its reservation."""
        if self.backlog is not None and not self._is_discarded and not isinstance(response, Parted):
            self.backlog.add(size)


class _Stream:
    """The watches of one RPC. One task handles the client's requests in order, and each watch has a task of its own."""

    def __init__(self, keyspace: Keyspace, rpc: Rpc, progress_interval_s: float) -> None:
        self._keyspace = keyspace
        self._progress_interval_s = progress_interval_s
        self._caller = current_caller()
        self._copies = rpc.copies
        self._reader = ChangeReader(keyspace, rpc)
        self._tasks: set[asyncio.Task[None]] = set()
        self._own_tasks: list[asyncio.Task[None]] = []
        """The tasks that belong to no watch."""
        self._outbox = _Outbox(rpc.backlog())
        self._requests: asyncio.Queue[etcd.WatchRequest] = asyncio.Queue(REQUESTS_AHEAD_MAX)
        self._watches: dict[int, _Watch] = {}
        self._next_id = 0
        self._header = etcd.ResponseHeader()
        """The header with the highest revision that the stream has seen."""
        self._backlog = asyncio.Lock()
        """Held by the one watch that may keep events outside the outbox while it waits."""
        self._barrier = 0
        """While a progress request is served, the revision that every watch must reach and none may pass. Else 0."""
        self._lagging: set[_Watch] = set()
        self._barrier_lifted = asyncio.Event()
        self._owes_progress = False
        """Whether a progress request is deferred, because a watch starts in the future."""
        self._is_notifying = False

    def start(self, requests: AsyncIterator[etcd.WatchRequest]) -> None:
        self._own_tasks += self._run(self._receive(requests)), self._run(self._handle_requests())

    def fail(self, failure: BaseException) -> None:
        """End the stream with an error, after the responses that are already queued."""
        self._outbox.fail(failure)
        self.close()

    def close(self) -> None:
        """Cancel the tasks. Those of the watches end last, and in steps."""
        following = [each.task for each in self._watches.values() if each.task is not None]
        for watch in self._watches.values():
            watch.task = None  # The exception of a failed task refers to its watch.
        while self._own_tasks:
            self._own_tasks.pop().cancel()
        _cancel_in_steps(following)

    def discard_responses(self) -> None:
        self._outbox.discard()

    async def next_response(self) -> _Response:
        """Wait for the next response that the client may receive now."""
        while True:
            watch, response = await self._outbox.take()
            if watch is None:
                return response
            if watch.is_closed:
                continue
            if (isinstance(response, Parted) or response.events) and (denial := self._denial(watch.request)):
                self._remove(watch)
                response = self._response(watch.id, canceled=True, cancel_reason=denial)
            watch.is_closed = not isinstance(response, Parted) and response.canceled
            return response

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task whose failure ends the stream."""
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        forget_cancellation(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            self.fail(failure)

    def _denial(self, request: ChangesRequest) -> str:
        """Return why the caller may not watch a range now, or "". Raise EtcdError if this node cannot decide that."""
        if (rejection := self._caller.recheck(CHANGES, request)) is None:
            return ""
        if (error := from_reply(rejection)).code == Status.UNAVAILABLE:
            raise error
        return cancel_reason(error)

    def _response(self, watch_id: int, revision: int | None = None, **fields: Any) -> etcd.WatchResponse:
        response = etcd.WatchResponse(header=self._header, watch_id=watch_id, **fields)
        if revision is not None:
            response.header.revision = revision
        return response

    def _observe(self, header: etcd.ResponseHeader) -> None:
        if header.revision >= self._header.revision:
            header.raft_term = max(header.raft_term, self._header.raft_term)
            self._header = header

    # The client's requests

    async def _receive(self, requests: AsyncIterator[etcd.WatchRequest]) -> None:
        async for request in requests:
            await self._requests.put(request)

    async def _handle_requests(self) -> None:
        while True:
            await self._outbox.wait_for_space()
            batch = [await self._requests.get()]
            batch += [self._requests.get_nowait() for _ in range(self._requests.qsize())]
            self._observe(header := await self._reader.current_header())
            for request in batch:
                match request.WhichOneof("request_union"):
                    case "create_request":
                        self._create(request.create_request, header.revision)
                    case "cancel_request" if watch := self._watches.get(request.cancel_request.watch_id):
                        self._cancel(watch)
                    case "progress_request":
                        await self._report_progress()

    def _create(self, options: etcd.WatchCreateRequest, revision: int) -> None:
        """Start or reject a watch. `revision` is from a read that began after the request had arrived."""
        key, range_end = self._keyspace.range(options.key or LOWEST_KEY, options.range_end)
        request = ChangesRequest(key=key, range_end=range_end, prev_kv=options.prev_kv, write_order=True)
        request.no_puts = options.NOPUT in options.filters
        request.no_deletes = options.NODELETE in options.filters and not request.no_puts  # See `_add_event`.
        if reason := self._denial(request) or self._problem(options):
            return self._outbox.add(None, self._response(NO_WATCH, created=True, canceled=True, cancel_reason=reason))
        start = options.start_revision or revision + 1
        watch = _Watch(options.watch_id or self._new_id(), options, request, start, min(start - 1, revision), revision)
        self._watches[watch.id] = watch
        self._outbox.add(watch, self._response(watch.id, revision, created=True))
        watch.task = self._run(self._follow(watch))
        if options.progress_notify and not self._is_notifying:
            self._is_notifying = True
            self._own_tasks.append(self._run(self._notify_periodically()))

    def _problem(self, options: etcd.WatchCreateRequest) -> str:
        """Return why a watch cannot be created, or ""."""
        if options.start_revision < 0:
            return Known.COMPACTED.message
        if options.range_end not in (b"", FROM_KEY_ON) and options.key >= options.range_end:
            return WatchRejection.EMPTY_RANGE
        if options.watch_id and options.watch_id in self._watches:
            return WatchRejection.DUPLICATE_ID
        if options.watch_id == NO_WATCH:
            return f"the watch id {NO_WATCH} is reserved: choose another one, or use 0 to let the server choose"
        if len(self._watches) >= WATCHES_PER_STREAM_MAX:
            return f"a stream can have at most {WATCHES_PER_STREAM_MAX} watches: cancel some, or open another stream"
        return ""

    def _new_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch: _Watch, revision: int | None = None, **fields: Any) -> None:
        self._outbox.add(watch, self._response(watch.id, revision, canceled=True, **fields))
        self._remove(watch)

    def _remove(self, watch: _Watch) -> None:
        if self._watches.get(watch.id) is watch and watch.task is not None:
            del self._watches[watch.id]
            watch.task.cancel()
            self._arrive(watch)
            self._resume_progress()

    # Progress

    async def _report_progress(self) -> None:
        """Bring every watch to the highest revision that the stream has seen, and queue a response that says so."""
        revision = self._header.revision
        # A client resumes each watch after the reported revision, which must therefore not precede a watch's start.
        self._owes_progress = any(watch.start > revision + 1 for watch in self._watches.values())
        if self._owes_progress:
            return
        self._barrier, self._lagging = revision, {each for each in self._watches.values() if each.through < revision}
        if not self._lagging:
            return self._lift_barrier()
        self._barrier_lifted.clear()
        async for watch in self._each_watch():
            self._hurry(watch, revision)
        await self._barrier_lifted.wait()

    async def _each_watch(self) -> AsyncIterator[_Watch]:
        """Yield the watches that exist now and have not ended by their turn. Other tasks run in between."""
        for index, watch in enumerate(list(self._watches.values())):
            if index and not index % WATCHES_PER_ITERATION:
                await next_turn()
            if self._watches.get(watch.id) is watch:
                yield watch

    def _arrive(self, watch: _Watch) -> None:
        """Record that the barrier need not wait for a watch any longer."""
        if watch in self._lagging:
            self._lagging.remove(watch)
            if not self._lagging:
                self._lift_barrier()

    def _lift_barrier(self) -> None:
        self._outbox.add(None, self._response(NO_WATCH, self._barrier))
        self._barrier = 0
        self._barrier_lifted.set()

    def _resume_progress(self) -> None:
        """Try a deferred progress request again."""
        if self._owes_progress and not self._requests.full():
            self._owes_progress = False
            self._requests.put_nowait(etcd.WatchRequest(progress_request=etcd.Empty()))

    async def _notify_periodically(self) -> None:
        """Report the current revision to the watches that have asked for that and have had no recent events."""
        while True:
            await self._keyspace.clock.sleep(self._progress_interval_s)
            await self._outbox.wait_for_space()
            self._observe(await self._reader.current_header())
            async for watch in self._each_watch():
                if watch.options.progress_notify and not watch.had_events:
                    watch.owes_progress = True
                    self._hurry(watch, self._barrier or self._header.revision)
                    self._notify(watch)
                watch.had_events = False

    def _notify(self, watch: _Watch) -> None:
        if watch.owes_progress and watch.through >= max(watch.target, watch.start - 1):
            watch.owes_progress = False
            self._outbox.add(watch, self._response(watch.id, watch.through))

    def _hurry(self, watch: _Watch, revision: int) -> None:
        """Make a watch reach a revision of the past without waiting for a change."""
        watch.target = max(watch.target, revision)
        if watch.is_polling and watch.through < revision and watch.task is not None:
            watch.task.cancel()
            watch.is_polling, watch.task = False, self._run(self._follow(watch))

    # Following

    async def _follow(self, watch: _Watch) -> None:
        """Queue the events of a watch until it ends. A new task can continue after a cancellation at any point."""
        while True:
            try:
                await self._step(watch)
            except EtcdError as error:
                watch.is_polling = False
                if error.code == Status.UNAVAILABLE:
                    raise
                if error.reply is None or error.reason != COMPACTED:
                    return self._cancel(watch, cancel_reason=cancel_reason(error))
                oldest = error.reply.error.detail.compact_revision
                if not (watch.options.start_revision or watch.request.continuing):
                    watch.request.continuing = True  # The watch started before this compaction.
                elif oldest <= watch.start and watch.through < oldest - 1:
                    await self._skip_to(watch, oldest - 1)
                else:
                    return self._cancel(watch, 0, compact_revision=oldest)

    async def _step(self, watch: _Watch) -> None:
        """Request the next changes, and queue them. Drop them and read them again if the stream must wait."""
        must_not_wait = watch.through < watch.target or not watch.request.continuing
        watch.is_polling = not must_not_wait
        response = await self._read(watch, watch.through, watch.target if must_not_wait else 0)
        watch.is_polling, watch.request.continuing = False, True
        is_blocked = 0 < self._barrier < response.through or (self._outbox.is_full and bool(response.events))
        if not is_blocked and not response.next_key:
            return self._advance(watch, self._translate(watch, response), response.through)
        until = response.through + bool(response.next_key)
        del response
        await self._wait_at_barrier(watch)
        async with self._backlog:
            await self._outbox.wait_for_space()
            if (until := min(until, self._barrier or until)) > watch.through:
                await self._catch_up(watch, until)

    async def _read(self, watch: _Watch, after: int, until: int, from_key: bytes = b"") -> ChangesResponse:
        request = watch.request
        request.after, request.until, request.from_key = after, until, from_key
        response = await self._reader.changes(request)
        self._observe(self._keyspace.header(response.header))
        return response

    async def _catch_up(self, watch: _Watch, until: int) -> None:
        """Queue the events of one or more whole revisions up to `until`. A revision may have many pages."""
        unused = [await self._read(watch, watch.through, until)]
        if not unused[0].next_key:
            return self._advance(watch, self._translate(watch, unused[0]), unused[0].through)
        advice = "watch a smaller range, or do not set prev_kv"
        room = Reservation(self._keyspace.memory, self._copies, advice, self._outbox.backlog)

        async def fill() -> tuple[list[_Response], int]:
            first = unused.pop() if unused else await self._read(watch, watch.through, until)
            return await self._collect(watch, first, room)

        self._advance(watch, *await room.build(fill, inf, is_stream=True))
        self._outbox.release_when_sent(room)

    async def _collect(self, watch: _Watch, page: ChangesResponse, room: Reservation) -> tuple[list[_Response], int]:
        """Read the rest of a page's last revision. Return the responses with all events, and that revision."""
        sorter = Sorter()
        try:
            while True:
                async for ranked in in_parts(_ranked(page)):
                    sorter.add(self._encode(watch, ranked))
                room.expect(sorter.size, sorter.memory)
                if not page.next_key:
                    break
                page = await self._read(watch, page.through, page.through + 1, page.next_key)
            parts = await sorter.take_parts(FRAGMENT_BYTES_MAX if watch.options.fragment else PART_BYTES)
        finally:
            await sorter.clear()
        groups = [[part] for part in parts] if watch.options.fragment else [parts]
        return [
            Parted(etcd.WatchResponse(), "events", [*map(room.add, group)]) for group in groups if group
        ], page.through

    def _encode(self, watch: _Watch, events: Iterable[tuple[int, Event]]) -> list[Ranked]:
        encoded = list[Ranked]()
        for rank, event in events:
            if self._add_event(response := etcd.WatchResponse(), watch, event):
                encoded.append((rank, response.SerializeToString()))
        return encoded

    async def _skip_to(self, watch: _Watch, revision: int) -> None:
        """Pass compacted revisions that precede the start of a watch."""
        self._observe(await self._reader.current_header())
        await self._wait_at_barrier(watch)
        self._advance(watch, (), min(revision, self._barrier or revision))

    async def _wait_at_barrier(self, watch: _Watch) -> None:
        while 0 < self._barrier <= watch.through:
            await self._barrier_lifted.wait()

    def _advance(self, watch: _Watch, responses: Sequence[_Response], through: int) -> None:
        """Queue the fragments of a response, which have only their events so far."""
        for response in responses:
            head = response.head if isinstance(response, Parted) else response
            head.MergeFrom(self._response(watch.id, through, fragment=response is not responses[-1]))
            watch.had_events, watch.owes_progress = True, False
            self._outbox.add(watch, response)
        if watch.through < watch.start - 1 <= through:
            self._resume_progress()
        watch.through = through
        self._notify(watch)
        if through >= self._barrier:
            self._arrive(watch)

    def _translate(self, watch: _Watch, page: ChangesResponse) -> list[etcd.WatchResponse]:
        """Return the responses for a page of whole revisions. There are several only if the watch allows fragments."""
        if not page.events:
            return []
        events = [each for _, each in sorted(_ranked(page), key=itemgetter(0))] if page.write_indexes else page.events
        responses, size, may_divide = [last := etcd.WatchResponse()], 0, watch.options.fragment
        for event in events:
            if (added := self._add_event(last, watch, event)) and may_divide:
                size += added.ByteSize()
                if size > FRAGMENT_BYTES_MAX and len(last.events) > 1:
                    responses.append(etcd.WatchResponse(events=[added]))
                    del last.events[-1]
                    last, size = responses[-1], responses[-1].events[0].ByteSize()
        return responses if last.events else []

    def _add_event(self, to: etcd.WatchResponse, watch: _Watch, event: Event) -> etcd.Event | None:
        """Append an event to a response and return it, unless the watch does not want it.

        This also filters deletes, because a native request cannot exclude both kinds.
        """
        is_delete, options = event.kind == Event.DELETE, watch.options
        if event.kv.mod_revision < watch.start or (is_delete and options.NODELETE in options.filters):
            return None
        added = to.events.add(type=etcd.Event.DELETE if is_delete else etcd.Event.PUT)
        self._keyspace.fill_kv(added.kv, event.kv)
        if event.HasField("prev_kv"):
            self._keyspace.fill_kv(added.prev_kv, event.prev_kv)
        return added


def _ranked(page: ChangesResponse) -> Iterator[tuple[int, Event]]:
    """Yield each event after its rank, which combines its revision and the index of the write that caused it."""
    for event, index in zip(page.events, page.write_indexes or repeat(0), strict=False):
        yield event.kv.mod_revision << 32 | index, event


def _cancel_in_steps(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks[:WATCHES_PER_ITERATION]:
        task.cancel()
    if rest := tasks[WATCHES_PER_ITERATION:]:
        asyncio.get_running_loop().call_soon(_cancel_in_steps, rest)
