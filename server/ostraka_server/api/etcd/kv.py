"""etcd's KV service. Plain gets, plain puts and simple transactions of different callers are batched."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from google.protobuf.message import Message

from ostraka.errors import Status
from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.common_pb2 import SERIALIZABLE, Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import LeasesRequest
from ostraka_server.api.etcd import translation
from ostraka_server.api.etcd.errors import EtcdError, Known
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, unsigned
from ostraka_server.api.etcd.large.parts import Parted
from ostraka_server.api.etcd.large.ranges import LargeResponse, copy_rows, is_whole
from ostraka_server.api.etcd.large.transactions import LargeTxn, outline_of
from ostraka_server.api.etcd.serializable import including_own_writes
from ostraka_server.routing.gateway.batcher import UnaryBatcher
from ostraka_server.rules.commands.txn_validation import is_read_only, pieces
from ostraka_server.wire import etcd_pb2 as etcd

LARGE_READ_ATTEMPTS = 3
"""How often a large read of the current state is started if compactions keep discarding the revision that it reads."""

type _Response[_M: Message] = _M | Parted[_M]


class KvService:
    """Serves Range, Put, DeleteRange, Txn and Compact. Responses too large for a native reply are `Parted`."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._batcher = UnaryBatcher(keyspace.gateway, keyspace.clock)

    async def range(self, request: etcd.RangeRequest, rpc: EtcdRpc) -> _Response[etcd.RangeResponse]:
        """Return all keys that the request selects, in one response."""
        translation.check_range(request)
        keyspace = self._keyspace
        if not translation.is_get(request):
            return await _retry_after_compactions(partial(self._read_range, request, rpc))

        get = kv.GetRequest(key=keyspace.key(request.key))
        if request.revision > 0:
            get.revision = request.revision
        if request.serializable:
            found = await including_own_writes(keyspace, partial(self._get_serializable, get, rpc), rpc)
        else:
            found = await keyspace.retry(partial(self._batcher.get, get), rpc, idempotent=True)

        response = etcd.RangeResponse()
        keyspace.fill_header(response.header, found.header)
        translation.fill_get_response(response, found, keyspace)
        return response

    async def _get_serializable(self, get: kv.GetRequest, rpc: EtcdRpc, min_revision: int) -> kv.GetResponse:
        get.strength = SERIALIZABLE
        get.min_revision = min_revision
        return (await self._keyspace.execute(Command(get=get), rpc)).get

    async def _first_page(self, command: Command, rpc: EtcdRpc, min_revision: int = 0) -> kv.RangeResponse:
        command.range.min_revision = min_revision
        return (await self._keyspace.execute(command, rpc)).range

    async def _read_range(self, request: etcd.RangeRequest, rpc: EtcdRpc) -> _Response[etcd.RangeResponse] | None:
        """Read a range. Return None if a compaction has discarded the revision that was chosen for its pages."""
        keyspace = self._keyspace
        command = Command()
        native = command.range
        translation.fill_range(native, request, keyspace)

        first: kv.RangeResponse | None
        if request.serializable:
            native.strength = SERIALIZABLE
            first = await including_own_writes(keyspace, partial(self._first_page, command, rpc), rpc)
        else:
            first = await self._first_page(command, rpc)
        assert first is not None

        response = etcd.RangeResponse()
        keyspace.fill_header(response.header, first.header)
        if is_whole(native, first):
            response.count = first.count
            await copy_rows(response, first, keyspace)
            return response

        # All further pages are read at the revision of the first.
        native.revision = first.read_revision
        if request.serializable:  # The next page may come from a replica that is further behind.
            native.min_revision = first.read_revision

        # A read that waits for memory must hold no rows. The first page therefore moves into a list, from which the
        # first call of `fill` removes it. If memory is short, the page is dropped here, and `fill` reads it again.
        prefetched = [first] if keyspace.memory.has_capacity else []
        first = None
        large = LargeResponse(keyspace, rpc)

        async def fill() -> Parted[etcd.RangeResponse]:
            parted = Parted(response, "kvs")
            response.count, response.more = await large.read(parted, [native], prefetched.pop() if prefetched else None)
            return parted

        try:
            return await large.build(fill)
        except EtcdError as error:
            if error.reason == Reason.COMPACTED and request.revision <= 0:
                return None
            raise

    async def put(self, request: etcd.PutRequest, rpc: EtcdRpc) -> etcd.PutResponse:
        """Set a key. The response's header has the revision that this put has created."""
        keyspace = self._keyspace
        command = Command()
        translation.fill_put(command, request, keyspace)
        self._check_size(len(request.key) + len(request.value))

        result: kv.PutResponse | kv.UpdateResponse
        if command.HasField("put"):
            result = await keyspace.retry(partial(self._batcher.put, command.put), rpc, idempotent=False)
        elif command.HasField("leased_put"):
            result = (await keyspace.execute(command, rpc)).put
        else:
            result = await self._update(command, request.lease, rpc)

        response = etcd.PutResponse()
        keyspace.fill_header(response.header, result.header)
        translation.fill_put_response(response, result, keyspace)
        return response

    async def _update(self, command: Command, lease: int, rpc: EtcdRpc) -> kv.UpdateResponse:
        """Execute an update. Outside a transaction, etcd reports a missing lease in preference to a missing key."""
        keyspace = self._keyspace
        try:
            return (await keyspace.execute(command, rpc)).update
        except EtcdError as error:
            if lease and error.reason == Reason.NO_SUCH_KEY:
                describe = Command(leases=LeasesRequest(key=keyspace.routing_key, lease=unsigned(lease)))
                described = await keyspace.execute(describe, rpc)
                if not described.leases.leases:
                    raise Known.LEASE_NOT_FOUND.error() from None
            raise

    async def delete_range(self, request: etcd.DeleteRangeRequest, rpc: EtcdRpc) -> _Response[etcd.DeleteRangeResponse]:
        """Delete the keys of a range in one revision."""
        keyspace = self._keyspace
        command = Command()
        response = etcd.DeleteRangeResponse()
        translation.fill_delete(command.delete, request, keyspace)
        try:
            result = (await keyspace.execute(command, rpc)).delete
        except EtcdError as error:
            if error.reason != Reason.TOO_LARGE or not request.prev_kv:
                raise
            return await self._large_delete(command.delete, rpc)

        keyspace.fill_header(response.header, result.header)
        translation.fill_delete_response(response, result, keyspace)
        return response

    async def _large_delete(self, request: kv.DeleteRequest, rpc: EtcdRpc) -> Parted[etcd.DeleteRangeResponse]:
        """Execute a delete whose previous rows exceed a native response, as a transaction of one operation."""
        txn: Any = await self._large_txn(kv.TxnRequest(then=[kv.Operation(delete=request)]), rpc)

        # The transaction's only part is a `ResponseOp`, whose only part is the response to the delete.
        operation = txn.parts[0]
        deleted: Parted[etcd.DeleteRangeResponse] = operation.parts[0]
        deleted.head.header.CopyFrom(txn.head.header)
        return deleted

    async def txn(self, request: etcd.TxnRequest, rpc: EtcdRpc) -> _Response[etcd.TxnResponse]:
        """Execute a transaction."""
        keyspace = self._keyspace
        native = translation.translate_txn(request, keyspace)
        writes = not is_read_only(native)
        if writes:
            self._check_size(request.ByteSize())
        elif next(pieces(native), None) is None:  # Without a key, the transaction could not be routed to a shard.
            response = _succeed_without_keys(request)
            response.header.CopyFrom(await keyspace.current_header(rpc))
            return response

        execute = self._write_txn if writes else self._read_txn
        try:
            return self._txn_response(await execute(native, rpc))
        except EtcdError as error:
            # `_large_txn` executes the outline, which is the same transaction without rows in its response. That can
            # help only if the outline differs from the rejected transaction.
            if error.reason != Reason.TOO_LARGE or outline_of(native) == native:
                raise
        return await self._large_txn(native, rpc)

    async def _large_txn(self, request: kv.TxnRequest, rpc: EtcdRpc) -> Parted[etcd.TxnResponse]:
        """Execute a transaction that the shard has rejected as too large, and has therefore not applied."""
        execute = self._read_txn if is_read_only(request) else self._write_txn

        async def execute_outline() -> etcd.TxnResponse:
            return self._txn_response(await execute(outline_of(request), rpc))

        return await _retry_after_compactions(lambda: LargeTxn(self._keyspace, rpc, request, execute_outline).run())

    async def _read_txn(self, request: kv.TxnRequest, rpc: EtcdRpc) -> kv.TxnResponse:
        return (await self._keyspace.execute(Command(txn=request), rpc)).txn

    async def _write_txn(self, request: kv.TxnRequest, rpc: EtcdRpc) -> kv.TxnResponse:
        """Execute a transaction that may write.

        The state machine reports the first operation that fails, but etcd reports a put in preference to a read.
        """
        try:
            return await self._keyspace.retry(partial(self._batcher.txn, request), rpc, idempotent=False)
        except EtcdError as error:
            if error.reason in (Reason.COMPACTED, Reason.FUTURE_REVISION):
                await self._check_puts(request, rpc)
            raise

    async def _check_puts(self, request: kv.TxnRequest, rpc: EtcdRpc) -> None:
        """Raise the error of the first put of a transaction that fails, if there is one. Nothing is written.

        This executes a trial copy of the transaction. Its reads use the current revision, so that they succeed. Each
        branch ends with a read of a future revision, which fails, so that the trial is never applied.
        """
        trial = Command(txn=request)
        written_key = b""  # The failing reads use one of the transaction's own keys.
        for piece in pieces(trial.txn):
            if isinstance(piece, kv.GetRequest | kv.RangeRequest):
                piece.revision = 0
            elif not isinstance(piece, kv.Compare):
                written_key = piece.key
        for branch in (trial.txn.then, trial.txn.otherwise):
            branch.add(get=kv.GetRequest(key=written_key, revision=translation.ABOVE_ALL))

        try:
            await self._keyspace.execute(trial, rpc)
        except EtcdError as error:
            if error.reason in (Reason.NO_SUCH_KEY, Reason.NO_SUCH_LEASE):
                raise

    def _txn_response(self, result: kv.TxnResponse) -> etcd.TxnResponse:
        response = etcd.TxnResponse()
        self._keyspace.fill_header(response.header, result.header)
        translation.fill_txn_response(response, result, self._keyspace)
        return response

    async def compact(self, request: etcd.CompactionRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Discard the history before a revision. Disk space is reclaimed in the background, even with `physical`."""
        keyspace = self._keyspace
        if request.revision < 0:
            raise Known.COMPACTED.error()
        if request.revision == 0:  # This discards nothing, and fails only if the first revision is gone.
            probe = kv.RangeRequest(key=keyspace.routing_key, revision=1, count_only=True, without_count=True)
            header = (await keyspace.execute(Command(range=probe), rpc)).range.header
        else:
            command = Command(compact=kv.CompactRequest(shard=keyspace.shard, revision=request.revision))
            header = (await keyspace.execute(command, rpc)).compact.header
        return etcd.HeaderResponse(header=keyspace.header(header))

    def _check_size(self, size: int) -> None:
        if size > self._keyspace.limits.request_bytes_max:
            raise Known.REQUEST_TOO_LARGE.error()


async def _retry_after_compactions[T](read: Callable[[], Awaitable[T | None]]) -> T:
    """Return the result of `read`. None means that a compaction has discarded its revision, so it is repeated."""
    for _ in range(LARGE_READ_ATTEMPTS):
        response = await read()
        if response is not None:
            return response
    raise EtcdError(
        Status.UNAVAILABLE,
        f"the history was compacted during each of {LARGE_READ_ATTEMPTS} attempts to read this large range: try again, "
        "or compact to an older revision",
    )


def _succeed_without_keys(request: etcd.TxnRequest) -> etcd.TxnResponse:
    """Return the response to a transaction that contains nothing but other transactions."""
    responses = [etcd.ResponseOp(response_txn=_succeed_without_keys(inner.request_txn)) for inner in request.success]
    return etcd.TxnResponse(header=etcd.ResponseHeader(), succeeded=True, responses=responses)
