"""Merges the responses of several shards to a range read into one response."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import merge
from math import inf
from typing import Final

from ostraka.v1.kv_pb2 import BY_CREATE_REVISION, BY_MOD_REVISION, BY_VALUE, DESCENDING, RangeRequest, RangeResponse
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.machine.mvcc.range_scan import MESSAGE_BYTES, ORDERS

_FILTERS: Final = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")


def compares_revisions(request: RangeRequest) -> bool:
    """Return whether the request filters or sorts by revision.

    Across shards, that is meaningful only in the history that they share from before a split.
    """
    filters = any(getattr(request, name) for name in _FILTERS)
    return filters or (request.sort_target in (BY_CREATE_REVISION, BY_MOD_REVISION) and not request.count_only)


def keep_values(part: RangeRequest) -> None:
    """Make a shard's request return values if the merge sorts by value."""
    if part.sort_target == BY_VALUE:
        part.keys_only = False


def tell_position(
    request: RangeRequest, parts: Sequence[RangeRequest], found: Sequence[RangeResponse], whole: RangeResponse
) -> None:
    """Fill in the header, staleness, total count and position of the merged response."""
    whole.header.CopyFrom(found[0].header)
    whole.staleness_ms = max(each.staleness_ms for each in found)
    whole.read_revision = max(each.read_revision for each in found)
    whole.count = sum(each.count for each in found)
    whole.position.end = key_bounds(request.key, request.range_end)[1] or b""
    for part, each in zip(parts, found, strict=True):
        whole.position.parts.add(start=part.key, revision=each.read_revision)


def merge_rows(
    request: RangeRequest, found: Sequence[RangeResponse], whole: RangeResponse, bytes_max: float = inf
) -> None:
    """Merge the rows in the requested order, up to the limits.

    The merge stops at the last row of a truncated part, because the rows after it are unknown.
    """
    if request.count_only:
        return
    cuts = {each.kvs[-1].key for each in found if each.more}
    order, size = ORDERS[request.sort_target], 0
    for kv in merge(*(each.kvs for each in found), key=order, reverse=request.sort_order == DESCENDING):
        size += MESSAGE_BYTES + len(kv.key) + len(kv.value)
        if whole.kvs and (len(whole.kvs) == request.limit or size > bytes_max):
            whole.more = True
            return
        whole.kvs.append(kv)
        if request.keys_only:
            whole.kvs[-1].value = b""
        if kv.key in cuts:
            whole.more = True
            return
