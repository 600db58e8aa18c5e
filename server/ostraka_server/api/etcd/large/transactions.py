"""Executes a transaction whose response exceeds the limits of a native one.

The shard executes the transaction's *outline*, which has the same compares and writes but returns no rows. The rows are
then read from the history. A transaction changes a key at most once, so an operation has seen each key either at the
transaction's revision, if an earlier operation covers that key, or else at the revision before.

This keeps log entries and replies small, needs no feature level, and costs small requests nothing.
"""

from collections.abc import Awaitable, Callable, Iterator
from operator import itemgetter
from typing import Any

from ostraka.errors import Status
from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.common_pb2 import Reason
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.large.parts import Parted
from ostraka_server.api.etcd.large.ranges import LargeResponse, copy_with
from ostraka_server.base.values import Bounds
from ostraka_server.rules.commands.bounds import FROM_KEY_ON, key_bounds
from ostraka_server.wire import etcd_pb2 as etcd

_ROW_FIELDS = {"response_range": "kvs", "response_put": "prev_kv", "response_delete_range": "prev_kvs"}
"""The name of the field that holds the rows, by the kind of response."""

type _Write = kv.PutRequest | kv.UpdateRequest | kv.DeleteRequest


def outline_of(request: kv.TxnRequest) -> kv.TxnRequest:
    """Return a transaction that has the same effect and the same errors, but returns no rows."""
    outline = kv.TxnRequest()
    outline.CopyFrom(request)
    _omit_rows(outline)
    return outline


def _omit_rows(request: kv.TxnRequest) -> None:
    for operation in (*request.then, *request.otherwise):
        if operation.HasField("txn"):
            _omit_rows(operation.txn)
            continue
        inner = _request_of(operation)
        if isinstance(inner, kv.RangeRequest):
            # `count_only` omits the rows, and `without_count` the count. The read remains only for its errors, such as
            # a compacted revision.
            operation.range.CopyFrom(copy_with(inner, count_only=True, without_count=True))
        else:
            inner.prev_kv = False


class LargeTxn:
    """One attempt to execute a transaction. `execute_outline` is called at most once."""

    def __init__(
        self,
        keyspace: Keyspace,
        rpc: EtcdRpc,
        request: kv.TxnRequest,
        execute_outline: Callable[[], Awaitable[etcd.TxnResponse]],
    ) -> None:
        self._large_response = LargeResponse(keyspace, rpc)
        self._request = request
        self._execute_outline = execute_outline
        self._outline_result: etcd.TxnResponse | None = None

    async def run(self) -> Parted[etcd.TxnResponse] | None:
        """Return the response, or None if nothing was written and a compaction has discarded the revision to read."""
        try:
            return await self._large_response.build(self._fill)
        except EtcdError as error:
            result = self._outline_result
            if result is None:
                raise
            if _has_written(result):
                raise EtcdError(
                    Status.UNAVAILABLE,
                    f"the request was applied at revision {result.header.revision}, but the keys and values of "
                    f"its response could not be read ({error.message}): do not repeat it, and read them separately",
                ) from None
            # The caller tries again. If the request itself names a compacted revision, the next outline reports that.
            if error.reason == Reason.COMPACTED:
                return None
            raise

    async def _fill(self) -> Parted[etcd.TxnResponse]:
        # This is called again after a wait for memory, but the writes must not be repeated.
        if self._outline_result is None:
            self._outline_result = await self._execute_outline()
        result = self._outline_result

        after = result.header.revision
        before = after - 1 if _has_written(result) else after
        return await self._read_txn(self._request, result, _VisibleState(before, after))

    async def _read_txn(self, request: kv.TxnRequest, result: etcd.TxnResponse, visible: _VisibleState) -> Parted[Any]:
        response = Parted(etcd.TxnResponse(header=result.header, succeeded=result.succeeded), "responses")
        branch = request.then if result.succeeded else request.otherwise
        for operation, outlined in zip(branch, result.responses, strict=True):
            kind = outlined.WhichOneof("response")
            assert kind is not None, "every operation has a response"
            if kind == "response_txn":
                filled = await self._read_txn(operation.txn, outlined.response_txn, visible)
            else:
                filled = Parted(getattr(outlined, kind), _ROW_FIELDS[kind])
                inner = _request_of(operation)
                if isinstance(inner, kv.RangeRequest):
                    await self._read_range(filled, inner, visible)
                else:
                    keys = _keys_of(inner)
                    if inner.prev_kv:
                        await self._read_previous_rows(filled, keys, visible)
                    visible.record_write(keys)
            response.parts.append(Parted(etcd.ResponseOp(), kind, [filled]))
        return response

    async def _read_range(self, response: Parted[Any], read: kv.RangeRequest, visible: _VisibleState) -> None:
        """Add the rows of a read to its response, and set `count` and `more`."""
        # A read at an explicit revision does not see the writes of the transaction.
        sections = [read] if read.revision else list(visible.sections(read))
        if sections:
            response.head.count, response.head.more = await self._large_response.read(response, sections)

    async def _read_previous_rows(self, response: Parted[Any], keys: kv.RangeRequest, visible: _VisibleState) -> None:
        """Add the rows that a write of `keys` has replaced or deleted to its response."""
        sections = list(visible.sections(keys))
        if sections:
            await self._large_response.read(response, sections)


class _VisibleState:
    """The state that the next operation of a transaction has seen."""

    def __init__(self, before: int, after: int) -> None:
        """Create the state. The written keys are read at the revision `after`, and all others at `before`."""
        self._written: list[Bounds] = []
        """The keys that the earlier operations have put or deleted."""
        self._before = before
        self._after = after

    def record_write(self, keys: kv.RangeRequest) -> None:
        """Make a write of these keys visible to the later operations."""
        self._written.append(key_bounds(keys.key, keys.range_end))

    def sections(self, read: kv.RangeRequest) -> Iterator[kv.RangeRequest]:
        """Divide a range into ranges that can each be read at one revision. An empty range has none."""

        def section(low: bytes, high: bytes | None, revision: int) -> kv.RangeRequest:
            return copy_with(read, key=low, range_end=high or FROM_KEY_ON, revision=revision)

        start, end = key_bounds(read.key, read.range_end)
        for written_start, written_end in sorted(self._written, key=itemgetter(0)):
            # `[low, high)` is the part of the remaining range that this write covers.
            low = max(written_start, start)
            high = _lower_end(written_end, end)
            if high is not None and high <= low:
                continue
            if start < low:
                yield section(start, low, self._before)
            yield section(low, high, self._after)
            if high is None:
                return
            start = high
        if end is None or start < end:
            yield section(start, end, self._before)


def _lower_end(one: bytes | None, other: bytes | None) -> bytes | None:
    """Return the lower of the ends of two ranges. None means that a range is unbounded."""
    if one is None:
        return other
    if other is None:
        return one
    return min(one, other)


def _request_of(operation: kv.Operation) -> kv.RangeRequest | _Write:
    """Return the request of an operation that is not a transaction. A get is returned as the equivalent range."""
    match operation.WhichOneof("request"):
        case "get":
            return kv.RangeRequest(key=operation.get.key, revision=operation.get.revision)
        case "range":
            return operation.range
        case "put":
            return operation.put
        case "leased_put":
            return operation.leased_put.put
        case "update":
            return operation.update
        case "delete":
            return operation.delete
        case kind:
            raise AssertionError(f"no read or write of etcd's API is translated to {kind}")


def _keys_of(write: _Write) -> kv.RangeRequest:
    """Return a request that reads the keys of a write."""
    range_end = write.range_end if isinstance(write, kv.DeleteRequest) else b""
    return kv.RangeRequest(key=write.key, range_end=range_end, without_count=True)


def _has_written(result: etcd.TxnResponse) -> bool:
    return any(
        response.HasField("response_put")
        or response.response_delete_range.deleted > 0
        or (response.HasField("response_txn") and _has_written(response.response_txn))
        for response in result.responses
    )
