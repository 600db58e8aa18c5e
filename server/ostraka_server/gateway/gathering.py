"""Reads of keys, locks or leases in several shards: each shard is asked for its part, and one answer is made of theirs.

Rule 1. Each part is as recent as the whole is to be. But the parts are of moments of their own: it is no snapshot of
all shards at one instant.
Rule 2. The answer tells at which revision each part was read. Who asks for this position reads the same again, page by
page, from any node.
Rule 3. Revisions of different shards have nothing to do with each other, but for the past that they share. A request
that would have to compare them is refused.
Rule 4. Who goes on with an answer's bare `read_revision` reads the same state or is refused (`_revision_of_rest`)."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from heapq import merge
from itertools import islice, pairwise
from typing import Any, Final, cast

from ostraka.background import Background
from ostraka.clock import Clock
from ostraka.v1.common_pb2 import OVERLOADED, SERIALIZABLE, Position
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import BY_KEY, DESCENDING, RangeRequest, RangeResponse
from ostraka.v1.lease_pb2 import LeaseInfo
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.lease_responses import KEYS_MAX, PAGE_MAX
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.commands.clipping import clipped
from ostraka_server.disk.log import MAX_GROUPS
from ostraka_server.gateway.layout import Shard
from ostraka_server.machine.mvcc.range_merge import compares_revisions, keep_values, merge_rows, tell_position
from ostraka_server.machine.mvcc.range_scan import MESSAGE_BYTES

PATIENCE_S: Final = 0.5
"""A part for which a node has no room is asked for again for so long: the others of the same call may take it. Not for
longer, or calls that wait for one another's room would keep it."""


class _Failed(Exception):
    """A part could not be had."""

    def __init__(self, reply: Reply) -> None:
        self.reply = reply


class _HasSplit(Exception):
    """A part is in several shards by now."""


class Gathering:
    """One node's."""

    def __init__(self, begin: Callable[[Call], None], bytes_max: int, clock: Clock) -> None:
        """`begin` has a call carried out. `bytes_max`: of the keys and values in an answer, about."""
        self._begin = begin
        self._bytes_max = bytes_max
        self._clock = clock
        self._background = Background()

    def begin(self, call: Call, shards: Sequence[Shard]) -> None:
        """Answer a call of one of the kinds in `GATHERED`, which is about these shards."""
        self._background.start(self._gather(call, shards))

    async def _gather(self, call: Call, shards: Sequence[Shard]) -> None:
        try:
            reply = await _KINDS[call.kind or ""](self, call, shards)
        except _Failed as failed:
            reply = failed.reply
        except _HasSplit:
            return self._begin(call)
        call.respond(reply)

    async def _ask(self, call: Call, request: Any) -> Any:
        """What a shard answers to its part. Raises _Failed."""
        kind = call.kind or ""
        command = Command(**{kind: request})
        data, patient_until = command.SerializeToString(), min(call.deadline, self._clock.now() + PATIENCE_S)
        while True:
            answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
            part = Call(data, command, call.deadline, answered.set_result, received_at=call.received_at)
            part.waits_until = call.waits_until
            self._begin(part)
            reply = await answered
            if not reply.HasField("error"):
                return getattr(reply, kind)
            pause_s = reply.error.detail.retry_after_ms / 1000
            is_full = reply.error.detail.reason == OVERLOADED
            if not is_full or self._clock.now() + pause_s > patient_until or call.is_done:
                raise _Failed(reply)
            await self._clock.sleep(pause_s)

    async def _ask_all(self, call: Call, requests: Iterable[Any]) -> Sequence[Any]:
        """The same for each part, all at once."""
        found = await asyncio.gather(*(self._ask(call, each) for each in requests), return_exceptions=True)
        for each in found:
            if isinstance(each, BaseException):
                raise each
            if isinstance(each, RangeResponse) and each.HasField("position"):  # more revisions than one
                raise _HasSplit
        return found

    # -- keys

    async def _range(self, call: Call, shards: Sequence[Shard]) -> Reply:
        request: RangeRequest = call.request
        problem = _problem_of(request, shards)
        if problem:
            return errors.invalid(f"the range spans {len(shards)} shards: {problem}")
        parts = [_part(request, shard) for shard in _as_told(request, shards)]
        reply = Reply()
        if request.sort_target != BY_KEY and not request.count_only:
            for part in parts:
                keep_values(part)
            found = await self._ask_all(call, parts)
            tell_position(request, parts, found, reply.range)
            merge_rows(request, found, reply.range, self._bytes_max)
            return reply
        if not (request.HasField("position") and request.without_count):
            await self._look(call, parts, reply.range)
        if not request.count_only:
            await self._read(call, parts, reply.range)
            reply.range.read_revision = _revision_of_rest(request, parts, reply.range)
        return reply

    async def _look(self, call: Call, parts: Sequence[RangeRequest], response: RangeResponse) -> None:
        """Learn at which revision each part is read, and how many keys there are, where that is wanted."""
        looks = [RangeRequest() for _ in parts]
        for look, part in zip(looks, parts, strict=True):
            look.CopyFrom(part)
            look.count_only = True
        found = await self._ask_all(call, looks)
        tell_position(call.request, parts, found, response)
        for part, each in zip(parts, found, strict=True):
            part.revision, part.strength = each.read_revision, SERIALIZABLE
            part.at_unix_ms = part.max_staleness_ms = part.min_revision = 0

    async def _read(self, call: Call, parts: Sequence[RangeRequest], response: RangeResponse) -> None:
        """One part after the other, in the order of keys, as far as there is room."""
        limit, size = call.request.limit, 0
        for part in reversed(parts) if call.request.sort_order == DESCENDING else parts:
            is_full = len(response.kvs) == limit > 0 or size > self._bytes_max // 2
            part.without_count = True
            part.keys_only = part.keys_only or is_full  # then all that matters is whether there is another key
            part.limit = 1 if is_full else limit and limit - len(response.kvs)
            found: RangeResponse = await self._ask(call, part)
            if not response.header.node:
                response.header.CopyFrom(found.header)
                response.position.CopyFrom(call.request.position)
            if is_full and found.kvs:
                response.more = True
                return
            size += sum(MESSAGE_BYTES + len(kv.key) + len(kv.value) for kv in found.kvs)
            response.kvs.extend(found.kvs)
            response.more = found.more
            if found.more:
                return

    # -- locks and leases

    async def _locks(self, call: Call, shards: Sequence[Shard]) -> Reply:
        reply, limit = Reply(), min(call.request.limit or PAGE_MAX, PAGE_MAX)
        response = reply.locks
        for request in _parts(call.request, shards):
            request.limit = limit - len(response.locks)
            found = await self._ask(call, request)
            if not response.header.node:
                response.header.CopyFrom(found.header)
            response.locks.extend(found.locks)
            response.more = found.more or (len(response.locks) == limit and request.end != b"")
            if response.more:
                break
        return reply

    # -- sessions

    async def _sessions(self, call: Call, shards: Sequence[Shard]) -> Reply:
        """Of those that fail, one is told; where another was done, nobody can say that nothing was."""
        requests = [type(call.request)(shard=shard.shard, client=call.request.client) for shard in shards]
        found = await asyncio.gather(*(self._ask(call, each) for each in requests), return_exceptions=True)
        failed = [each for each in found if isinstance(each, BaseException)]
        if failed:
            if isinstance(failed[0], _Failed) and len(failed) < len(found):
                failed[0].reply.error.detail.surely_not_done = False
            raise failed[0]
        reply = Reply()
        getattr(reply, call.kind or "").CopyFrom(found[0])
        return reply

    async def _leases(self, call: Call, shards: Sequence[Shard]) -> Reply:
        """By their ids. One that is in several shards is told once."""
        found = await self._ask_all(call, _parts(call.request, shards))
        reply, limit = Reply(), min(call.request.limit or PAGE_MAX, PAGE_MAX)
        reply.leases.header.CopyFrom(found[0].header)
        cut = min((each.leases[-1].lease for each in found if each.more), default=None)
        leases: dict[int, LeaseInfo] = {}
        for lease in merge(*(each.leases for each in found), key=lambda each: cast(int, each.lease)):
            if cut is None or lease.lease <= cut:
                _join(leases.setdefault(lease.lease, LeaseInfo(lease=lease.lease)), lease)
        reply.leases.leases.extend(islice(leases.values(), limit))
        reply.leases.more = cut is not None or len(leases) > limit
        return reply


_Gather = Callable[[Gathering, Call, Sequence[Shard]], Awaitable[Reply]]

GATHERED: Final[Mapping[str, _Gather]] = {
    "range": Gathering._range,
    "locks": Gathering._locks,
    "leases": Gathering._leases,
}
"""What may be asked of several shards at once."""

TO_EACH_SHARD: Final[Mapping[str, _Gather]] = {"register": Gathering._sessions, "close": Gathering._sessions}
"""What is done in all shards where it names none: clients that do not know the layout yet ask for it."""

_KINDS: Final = {**GATHERED, **TO_EACH_SHARD}


def names_position(call: Call) -> bool:
    """Whether it is to be answered as of a position: for one shard it has to be a revision."""
    return call.kind == "range" and call.request.HasField("position")


def _revision_of_rest(request: RangeRequest, parts: Sequence[RangeRequest], page: RangeResponse) -> int:
    """The highest of the parts that follow on a page, else of all. Where they differ, it is beyond their common past:
    a lower one would be taken for that, and give keys as they were before a split."""
    if page.more and request.sort_order == DESCENDING:
        parts = [part for part in parts if part.key < page.kvs[-1].key] or parts
    elif page.more:
        parts = parts[bisect_right(parts, page.kvs[-1].key + b"\0", key=lambda part: part.key) - 1 :]
    return max(part.revision for part in parts)


def _problem_of(request: RangeRequest, shards: Sequence[Shard]) -> str:
    """Why they cannot answer together."""
    common = min((shard.revision for shard in shards[1:]), default=0)
    if request.HasField("position"):
        start, end = key_bounds(request.key, request.range_end)
        position = request.position
        ascends = all(a.start < b.start for a, b in pairwise(position.parts))
        if len(position.parts) > MAX_GROUPS or not ascends or not all(part.revision for part in position.parts):
            return "the position is invalid; use one that the server returned"
        if (
            not position.parts
            or start < position.parts[0].start
            or (position.end and (end is None or end > position.end))
        ):
            return (
                "the position does not cover this range; use a position from a read of the same range, or of all keys"
            )
    else:
        if request.min_revision > common:
            return "min_revision applies to one shard only; omit it and use a linearizable read, which sees every write"
        if request.revision > common:
            return (
                "a revision applies to one shard only, and these shards share only the revisions up to "
                f"{common}; pass a position that the server returned, or read each shard separately"
            )
    if compares_revisions(request) and not _is_of_one_past(request, common):
        return (
            "revisions of different shards cannot be compared; do not filter or sort by revision, read at a "
            "revision or position from before the split, or read each shard separately"
        )
    return ""


def _is_of_one_past(request: RangeRequest, common: int) -> bool:
    """Whether it reads its keys as of when they were in one shard, which they were through revision `common`."""
    if not request.HasField("position"):
        return request.revision > 0
    cuts = _cuts(request)
    revisions = {_revision_at(request.position, key) for key in (request.key, *cuts)}
    return not cuts or (len(revisions) == 1 and max(revisions) <= common)


def _as_told(request: RangeRequest, shards: Iterable[Shard]) -> Iterator[Shard]:
    """The shards, divided where the request's position has another revision: it may know of splits that this node has
    not applied yet."""
    cuts = _cuts(request)
    for shard in shards:
        within = [cut for cut in cuts if shard.start < cut and (not shard.end or cut < shard.end)]
        for left, right in pairwise((shard.start, *within, shard.end)):
            yield replace(shard, start=left, end=right)


def _cuts(request: RangeRequest) -> Sequence[bytes]:
    """Where within its range its position has another revision."""
    start, end = key_bounds(request.key, request.range_end)
    return [part.start for part in request.position.parts if start < part.start and (end is None or part.start < end)]


def _part(request: RangeRequest, shard: Shard) -> RangeRequest:
    """The same of one shard's keys."""
    part, own = RangeRequest(), clipped(request, shard.start, shard.end)
    assert own is not None, "the shard has some of them"
    part.CopyFrom(own)
    part.ClearField("position")
    if request.HasField("position"):
        part.revision, part.strength, part.min_revision = _revision_at(request.position, part.key), SERIALIZABLE, 0
    return part


def _revision_at(position: Position, key: bytes) -> int:
    parts = position.parts
    return parts[bisect_right(parts, key, key=lambda part: part.start) - 1].revision


def _parts(request: Any, shards: Sequence[Shard]) -> Iterable[Any]:
    """The same question to each of the shards."""
    for shard in shards:
        part = type(request)()
        part.CopyFrom(request)
        part.start, part.end = shard.start, shard.end
        yield part


def _join(lease: LeaseInfo, part: LeaseInfo) -> None:
    """What another shard has of it."""
    lease.ttl_ms, lease.lock = part.ttl_ms, lease.lock or part.lock
    lease.remaining_ms = min(part.remaining_ms, lease.remaining_ms or part.remaining_ms)
    lease.key_count += part.key_count
    lease.keys.extend(part.keys[: KEYS_MAX - len(lease.keys)])
