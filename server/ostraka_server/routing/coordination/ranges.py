"""Range reads that span shards: positions, paging, and the merge of the shards' rows.

Each shard has its own revisions, so a cross-shard read reports a *position*: the revision at which each part was read.
`DESIGN.md` has the invariants. Two-phase commit uses the same merge for the ranges inside a transaction.

A *part* is the share of the range that one request to one shard reads. A new shard continues the revisions of
its parent. If a shard was split at revision 70, for example, the revisions up to 70 mean the same in both halves, but
each half has its own revision 71. The *shared revision* of some shards is the last one that they have in common.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import batched, pairwise
from math import inf
from typing import Final

from ostraka._util.clock import next_turn
from ostraka.v1.common_pb2 import LINEARIZABLE, SERIALIZABLE, Position, RevisionRange
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import (
    BY_CREATE_REVISION,
    BY_KEY,
    BY_MOD_REVISION,
    BY_VALUE,
    DESCENDING,
    RangeRequest,
    RangeResponse,
)
from ostraka_server.replica.calls import errors
from ostraka_server.routing.coordination.scatter import Scatter, ShardSplit, split
from ostraka_server.routing.coordination.snapshots import PARTS_MAX, take_snapshot
from ostraka_server.rules.commands.bounds import FROM_KEY_ON, key_bounds
from ostraka_server.rules.commands.clipping import clipped
from ostraka_server.rules.commands.validation import is_valid_ahead
from ostraka_server.rules.machine.mvcc.range_scan import ROW_ENCODING_BYTES, order_of
from ostraka_server.rules.machine.mvcc.stepwise import Steps

_REVISION_FILTERS: Final = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")

_ANY_REVISION: Final = 1 << 64
"""A revision above all others. As the shared revision of some shards, it makes every revision valid."""

_UNREACHED_REVISION: Final = (1 << 63) - 1

MERGED_PER_STEP = 4096
"""The number of rows that are merged before other requests run. A page can have ten times as many."""

PARTS_IN_FLIGHT_MAX: Final = 128
"""The number of parts that are read concurrently, unless the range spans more shards. A position can have thousands."""

_KEY_FILTER_BYTES_MAX: Final = 4096
"""A larger filter is not copied into the parts. It is only a hint."""


@dataclass(slots=True)
class _Part:
    """The keys [key, end) of one shard. An `end` of b"" means unbounded."""

    key: bytes
    end: bytes
    revision: int = 0
    """The revision at which the keys are read, or 0 until a position or a response has pinned it."""
    ahead: Sequence[RevisionRange] = ()


class _Parts:
    """The parts of a range. The request for a part exists only while it is in flight."""

    def __init__(self, scatter: Scatter, request: RangeRequest) -> None:
        self._scatter = scatter
        self._common = RangeRequest()
        """The fields that all parts share. It has none whose size a client can choose, except for two keys."""
        self._common.CopyFrom(request)
        self._common.ClearField("position")
        self._common.ClearField("ahead")
        self._common.DiscardUnknownFields()
        if request.key_filter.ByteSize() > _KEY_FILTER_BYTES_MAX:
            self._common.ClearField("key_filter")

        # The position may include splits that this node has not applied yet, so the range is divided there too.
        pinned = _position_parts(request)
        starts = [part.start for part in pinned]
        self.all: list[_Part] = []
        for start, end, _ in split(scatter.shards, boundaries=starts[1:]):
            key = max(start, request.key)
            state = pinned[bisect_right(starts, key) - 1] if pinned else request
            self.all.append(_Part(key, end, state.revision if pinned or state.ahead else 0, state.ahead))

    def request(self, part: _Part) -> RangeRequest:
        """Return a new request for the keys of a part."""
        restricted = clipped(self._common, part.key, part.end)
        assert restricted is not None, "the shard's keys must overlap the requested range"
        request = RangeRequest()
        request.CopyFrom(restricted)

        # A pinned revision has the same rows on every replica that has reached it, so the read needs no read index.
        if part.revision:
            request.revision = part.revision
            request.ahead.extend(part.ahead)
            request.strength = SERIALIZABLE
            request.at_unix_ms = 0
            request.max_staleness_ms = 0
            request.min_revision = 0
        return request

    def windows(self) -> list[Sequence[_Part]]:
        """Divide the parts into groups that may be read concurrently."""
        return list(batched(self.all, max(PARTS_IN_FLIGHT_MAX, len(self._scatter.shards)), strict=False))

    async def read(self, window: Sequence[_Part], adjust: Callable[[RangeRequest], None]) -> Sequence[RangeResponse]:
        """Read some parts concurrently, each at a single revision. `adjust` changes each request before it is sent."""
        requests = [self.request(part) for part in window]
        for request in requests:
            adjust(request)
        responses = await self._scatter.gather(requests)
        if any(response.HasField("position") for response in responses):  # That part spans several shards by now.
            raise ShardSplit
        return responses


async def merge_range(scatter: Scatter) -> Reply:
    """Read one page of a range that spans shards, or that names a position.

    A read that has no position yet gets that of a snapshot, unless it allows stale data.
    """
    request = scatter.call.parsed.range
    shards = scatter.shards

    # The shards share their history up to the first split that separated them. An unknown split has revision 0.
    shared_revision = min((shard.revision for shard in shards[1:]), default=0)
    is_in_one_shard = len(shards) == 1 and not request.HasField("position")
    problem = "" if is_in_one_shard else _why_invalid(request, shared_revision)
    if problem:
        # A node may know a shard before the revision of its split, which only the parent shard has.
        may_become_valid = not shared_revision and not _why_invalid(request, _ANY_REVISION)
        if may_become_valid:
            return errors.wrong_shard("this node is still catching up with a split of the range: try again")
        return errors.invalid(f"the range spans {len(shards)} shards: {problem}")

    if not _needs_snapshot(request):
        reply = await _read_page(scatter, request)
    elif _wants_only_revisions(request):
        reply = await _describe_position(scatter, await _at_snapshot(scatter, request))
    else:
        reply = await _read_page(scatter, await _at_snapshot(scatter, request))

    parts = reply.range.position.parts
    if is_in_one_shard and len(parts) == 1 and not parts[0].ahead:
        reply.range.ClearField("position")
    return reply


def _needs_snapshot(request: RangeRequest) -> bool:
    """Return whether a read has yet to choose its revisions, allows no stale data, and has keys to read."""
    has_chosen = request.HasField("position") or request.revision
    # An unordered watch needs no snapshot, because it follows each part with a request of its own.
    is_for_unordered_watch = _wants_only_revisions(request) and not request.takes_ahead
    is_empty = request.key == request.range_end != FROM_KEY_ON
    return request.strength == LINEARIZABLE and not (
        has_chosen or request.unconfirmed or is_for_unordered_watch or is_empty
    )


def _wants_only_revisions(request: RangeRequest) -> bool:
    """Return whether a read asks only for the current position, as a watch or a cache does."""
    return request.count_only and request.without_count and not request.at_unix_ms


async def _at_snapshot(scatter: Scatter, request: RangeRequest) -> RangeRequest:
    """Return a copy of the request with the position of a snapshot."""
    start, end = key_bounds(request.key, request.range_end)
    position = await take_snapshot(scatter, (start, end or b""), request.at_unix_ms, takes_ahead=request.takes_ahead)
    pinned = RangeRequest(position=position)
    pinned.MergeFrom(request)
    pinned.at_unix_ms = 0
    return pinned


async def _describe_position(scatter: Scatter, request: RangeRequest) -> Reply:
    """Return the position of a request. It can have thousands of parts, so only one is read, for its header."""
    parts = _Parts(scatter, request)
    (first,) = await parts.read(parts.all[:1], _only_count)
    newest = max(part.revision for part in request.position.parts)
    return Reply(range=RangeResponse(header=first.header, read_revision=newest, position=request.position))


async def _read_page(scatter: Scatter, request: RangeRequest) -> Reply:
    """Read one page of a valid request.

    A read in key order first pins the revision of every shard's part, and then reads only as many parts as fill the
    page. A read in any other order needs the first rows of all parts.
    """
    parts = _Parts(scatter, request)
    reply = Reply()
    if request.sort_target != BY_KEY and not request.count_only:
        await _read_sorted(scatter, request, parts, reply.range)
        return reply

    # A position has already pinned the revisions, so the parts are then counted only if the client wants the count.
    needs_only_rows = request.HasField("position") and request.without_count and not request.count_only
    if not needs_only_rows:
        await _count_and_pin_revisions(request, parts, reply.range)
    if not request.count_only:
        builder = _PageBuilder(request, reply.range, scatter.bytes_max)
        await scatter.in_order(builder.requests(parts), builder.take)
        reply.range.read_revision = _revision_for_next_page(request, parts.all, reply.range)
    return reply


def compares_revisions(request: RangeRequest) -> bool:
    """Return whether the request filters or sorts by revision.

    Across shards, that is meaningful only in the history that they share from before a split.
    """
    filters = any(getattr(request, name) for name in _REVISION_FILTERS)
    return filters or (request.sort_target in (BY_CREATE_REVISION, BY_MOD_REVISION) and not request.count_only)


def keep_sort_values(part: RangeRequest) -> None:
    """Make a shard's request return values if the merge sorts by value."""
    if part.sort_target == BY_VALUE:
        part.keys_only = False


def merge_summaries(
    request: RangeRequest,
    parts: Sequence[RangeRequest | _Part],
    responses: Sequence[RangeResponse],
    whole: RangeResponse,
) -> None:
    """Fill in the header, staleness, total count and per-shard revisions of `whole`, a cross-shard range response."""
    whole.header.CopyFrom(responses[0].header)
    whole.staleness_ms = max(response.staleness_ms for response in responses)
    whole.read_revision = max(response.read_revision for response in responses)
    whole.count = sum(response.count for response in responses)

    _, end = key_bounds(request.key, request.range_end)
    whole.position.end = end or b""
    within_shards = {part.start for part in request.position.parts if part.same_shard and part.start > request.key}
    for part, response in zip(parts, responses, strict=True):
        same_shard = part.key in within_shards
        whole.position.parts.add(
            start=part.key, revision=response.read_revision, same_shard=same_shard, ahead=part.ahead
        )


def merge_rows(
    request: RangeRequest, responses: Sequence[RangeResponse], whole: RangeResponse, bytes_max: float = inf
) -> Steps[None]:
    """Merge the rows of several shards' range responses into `whole`, in the requested order and up to the size limits.

    The merge stops at the last row of a shard whose response was truncated, because the rows after it are unknown.
    """
    if request.count_only:
        return
    truncated_after = {response.kvs[-1].key for response in responses if response.more}
    is_descending = request.sort_order == DESCENDING
    rows = merge(*(response.kvs for response in responses), key=order_of(request), reverse=is_descending)

    size = 0
    for kv in rows:
        size += ROW_ENCODING_BYTES + len(kv.key) + len(kv.value)
        if whole.kvs and (len(whole.kvs) == request.limit or size > bytes_max):
            whole.more = True
            return

        whole.kvs.append(kv)
        if request.keys_only:
            whole.kvs[-1].value = b""
        if kv.key in truncated_after:
            whole.more = True
            return
        if len(whole.kvs) % MERGED_PER_STEP == 0:
            yield


async def _read_sorted(scatter: Scatter, request: RangeRequest, parts: _Parts, page: RangeResponse) -> None:
    """Read the first rows of all parts of a range that is not sorted by key, and merge them into one page."""
    with_values = RangeRequest(limit=request.limit, sort_order=request.sort_order, sort_target=request.sort_target)
    summaries: list[RangeResponse] = []
    best = RangeResponse()  # The page of the windows so far. Only its rows stay in memory.
    windows = parts.windows()
    for window in windows:
        responses = await parts.read(window, keep_sort_values)
        summaries += map(_summary_of, responses)

        order, merged = (request, page) if window is windows[-1] else (with_values, RangeResponse())
        for _ in merge_rows(order, [best, *responses], merged, scatter.bytes_max):
            await next_turn()
        best = merged
    merge_summaries(request, parts.all, summaries, page)


def _summary_of(response: RangeResponse) -> RangeResponse:
    """Return a copy of a response without its rows."""
    return RangeResponse(
        header=response.header,
        count=response.count,
        read_revision=response.read_revision,
        staleness_ms=response.staleness_ms,
    )


async def _count_and_pin_revisions(request: RangeRequest, parts: _Parts, page: RangeResponse) -> None:
    """Count the keys in each part of a range, and pin the part to the revision at which they were counted."""
    responses: list[RangeResponse] = []
    for window in parts.windows():
        responses += await parts.read(window, _only_count)
    merge_summaries(request, parts.all, responses, page)

    for part, response in zip(parts.all, responses, strict=True):
        part.revision = response.read_revision


def _only_count(part: RangeRequest) -> None:
    part.count_only = True


class _PageBuilder:
    """Fills a page with the rows of the shards' parts of a range, in key order."""

    def __init__(self, request: RangeRequest, page: RangeResponse, bytes_max: int) -> None:
        self._request = request
        self._page = page
        self._bytes_max = bytes_max
        self._size_bytes = 0

    def requests(self, parts: _Parts) -> Iterator[RangeRequest]:
        """Yield the parts in the page's order. Each is limited to the rows that still fit when it is yielded."""
        request = self._request
        in_order = reversed(parts.all) if request.sort_order == DESCENDING else parts.all
        for part in map(parts.request, in_order):
            part.without_count = True
            if self._is_full():  # A full page only needs to know whether another key follows.
                part.keys_only = True
                part.limit = 1
            elif request.limit:
                part.limit = request.limit - len(self._page.kvs)
            yield part

    def take(self, found: RangeResponse) -> bool:
        """Add the rows of one part to the page, and return whether the next part is needed."""
        request = self._request
        page = self._page
        if not page.header.node:  # This is the first response, because `_count_and_pin_revisions` was skipped.
            page.header.CopyFrom(found.header)
            page.position.CopyFrom(request.position)

        # A part that was requested ahead may have more rows than still fit.
        room = request.limit - len(page.kvs) if request.limit else len(found.kvs)
        kvs = [] if self._is_full() else found.kvs[:room]
        page.kvs.extend(kvs)
        page.more = found.more or len(kvs) < len(found.kvs)
        if page.more:
            return False
        self._size_bytes += sum(ROW_ENCODING_BYTES + len(kv.key) + len(kv.value) for kv in kvs)
        return True

    def _is_full(self) -> bool:
        has_reached_limit = self._request.limit > 0 and len(self._page.kvs) == self._request.limit
        # A part's rows are never cut by size, so no further part is added to a page that is half full.
        return has_reached_limit or self._size_bytes > self._bytes_max // 2


def _revision_for_next_page(request: RangeRequest, parts: Sequence[_Part], page: RangeResponse) -> int:
    """Return the single `read_revision` that a page of a cross-shard range read reports.

    Some clients request the next page at this revision instead of passing one revision per shard. It is the highest
    revision of the shards that remain to be read, or of all shards after the last page. If those revisions differ, the
    highest one is beyond the history that the shards share from before their split, so the next request is rejected. A
    lower one could lie within the shared history, and would silently return keys as they were before a split.

    No single revision describes a shard that has late transactions, so the result is then one that no shard has.
    """
    if page.more and any(part.same_shard or part.ahead for part in request.position.parts):
        return _UNREACHED_REVISION
    if page.more and request.sort_order == DESCENDING:
        remaining = [part for part in parts if part.key < page.kvs[-1].key]
        parts = remaining or parts
    elif page.more:
        next_key = page.kvs[-1].key + b"\0"
        next_part = bisect_right(parts, next_key, key=lambda part: part.key) - 1
        parts = parts[next_part:]
    return max(part.revision for part in parts)


def _why_invalid(request: RangeRequest, shared_revision: int) -> str:
    """Return why a range read cannot be served across shards, or "" if it can.

    The shards were a single shard up to `shared_revision`, so only revisions up to that one apply to all of them.
    """
    if request.HasField("position"):
        problem = _why_position_is_invalid(request)
        if problem:
            return problem
    elif request.min_revision > shared_revision:
        return "min_revision applies to one shard only; omit it and use a linearizable read, which sees every write"
    elif request.revision > shared_revision:
        return (
            "a revision applies to one shard only, and these shards share only the revisions up to "
            f"{shared_revision}; pass a position that the server returned, or read each shard separately"
        )
    if compares_revisions(request) and not _reads_shared_history(request, shared_revision):
        return (
            "revisions of different shards cannot be compared; do not filter or sort by revision, read at a "
            "revision or position from before the split, or read each shard separately"
        )
    return ""


def _why_position_is_invalid(request: RangeRequest) -> str:
    """Return why the request's position is malformed or does not cover its range, or ""."""
    start, end = key_bounds(request.key, request.range_end)
    position = request.position
    ascends = all(left.start < right.start for left, right in pairwise(position.parts))
    has_revisions = all(is_valid_ahead(part.revision, part.ahead) for part in position.parts)
    if len(position.parts) > PARTS_MAX or not (ascends and has_revisions):
        return "the position is invalid; use one that the server returned"

    covers_start = bool(position.parts) and position.parts[0].start <= start
    covers_end = not position.end or (end is not None and end <= position.end)
    if not (covers_start and covers_end):
        return "the position does not cover this range; use a position from a read of the same range, or of all keys"
    return ""


def _reads_shared_history(request: RangeRequest, shared_revision: int) -> bool:
    """Return whether the request reads its keys as of a time when they were all in one shard."""
    if not request.HasField("position"):
        return request.revision > 0  # `_why_invalid` has rejected a revision above the shared one.
    first, *others = _position_parts(request)
    revisions = {part.revision for part in others if not part.same_shard}
    return not revisions or (revisions == {first.revision} and first.revision <= shared_revision)


def _position_parts(request: RangeRequest) -> Sequence[Position.Part]:
    """Return the parts of the request's valid position that have keys of its range, or none if it has no position."""
    start, end = key_bounds(request.key, request.range_end)
    parts = request.position.parts[:]
    starts = [part.start for part in parts]
    after_first = bisect_right(starts, start)
    return parts[after_first - 1 : None if end is None else max(after_first, bisect_left(starts, end))]
