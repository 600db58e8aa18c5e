"""The model of range requests, which naively scans, filters, sorts and truncates all keys."""

from collections.abc import Callable, Mapping
from typing import Any

from ostraka.v1 import kv_pb2
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse

TARGETS: Mapping[int, Callable[[KeyValue], Any]] = {
    kv_pb2.BY_KEY: lambda kv: kv.key,
    kv_pb2.BY_VERSION: lambda kv: kv.version,
    kv_pb2.BY_CREATE_REVISION: lambda kv: kv.create_revision,
    kv_pb2.BY_MOD_REVISION: lambda kv: kv.mod_revision,
    kv_pb2.BY_VALUE: lambda kv: kv.value,
}
ORDERS = (kv_pb2.ORDER_UNSPECIFIED, kv_pb2.ASCENDING, kv_pb2.DESCENDING, kv_pb2.DESCENDING_TIES_ASCENDING)
UNBOUNDED_END = b"\0"


def malformed_range(request: Any) -> bool:
    """Return whether the key is missing or the range ends before it begins. An empty range is valid."""
    end = getattr(request, "range_end", b"")
    return not request.key or (end not in (b"", UNBOUNDED_END) and end < request.key)


def malformed_order(request: RangeRequest) -> bool:
    """Return whether the sort order, the sort target or their combination is invalid."""
    if (request.sort_order, request.sort_target) == (kv_pb2.DESCENDING_TIES_ASCENDING, kv_pb2.BY_KEY):
        return True
    return request.sort_target not in TARGETS or request.sort_order not in ORDERS


def within(key: bytes, request: Any) -> bool:
    """Return whether the request's range or single key includes `key`."""
    if not request.range_end:
        return bool(key == request.key)
    return bool(key >= request.key and (request.range_end == UNBOUNDED_END or key < request.range_end))


def fill_range(request: RangeRequest, state: Mapping[bytes, KeyValue], response: RangeResponse) -> None:
    """Fill in the response except for its header, without a size limit."""
    in_range = [state[key] for key in sorted(state) if within(key, request)]
    if not request.without_count:
        response.count = len(in_range)
    if request.count_only:
        return
    wanted = sorted(filter(lambda kv: passes(kv, request), in_range), key=TARGETS[request.sort_target])
    if request.sort_order == kv_pb2.DESCENDING_TIES_ASCENDING:  # The sort is stable, and the input is in key order.
        wanted.sort(key=TARGETS[request.sort_target], reverse=True)
    if request.sort_order == kv_pb2.DESCENDING:
        wanted.reverse()
    limit = request.limit or len(wanted)
    response.more = len(wanted) > limit
    for kv in wanted[:limit]:
        response.kvs.add().CopyFrom(kv)
        if request.keys_only:
            response.kvs[-1].value = b""


def passes(kv: KeyValue, request: RangeRequest) -> bool:
    """Return whether a row passes the revision filters. A bound of 0 means no bound."""
    return all(
        (
            kv.mod_revision >= request.min_mod_revision,
            kv.mod_revision <= (request.max_mod_revision or kv.mod_revision),
            kv.create_revision >= request.min_create_revision,
            kv.create_revision <= (request.max_create_revision or kv.create_revision),
        )
    )
