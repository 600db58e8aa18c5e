"""Encodes results as API responses, and as the saved results that sessions keep in the checkpoint.

Both encodings have the same information. They are separate so that a response can gain fields without a change to the
stored format. Unifying them would only add code, because existing session records must stay readable, and a shard at
feature level 4 must still write them.

Messages are filled in place. Assigning a finished message to a field copies it, which costs several times as much as
building it.
"""

from collections.abc import Iterable
from typing import Protocol, cast

from ostraka.v1.common_pb2 import KeyValue, ResponseHeader
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import OperationResponse, RangeResponse, TxnResponse
from ostraka_server.base.values import Row
from ostraka_server.rules.commands.results import (
    AnswerLost,
    BatchResult,
    CommitResult,
    CompactResult,
    DeleteResult,
    MemberResult,
    NumbersResult,
    OperationResult,
    PutResult,
    RangeResult,
    ReadResult,
    Rejected,
    Result,
    TxnResult,
    UpdateResult,
)
from ostraka_server.wire.record_pb2 import Answer


class KeyValues(Protocol):
    """A repeated protobuf field of `KeyValue` messages."""

    def add(self) -> KeyValue: ...


def fill_row(kv: KeyValue, row: Row) -> None:
    """Copy a row into a KeyValue."""
    kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, lease = row
    if lease:
        kv.lease = lease


def fill_rows(kvs: KeyValues, rows: Iterable[Row]) -> None:
    """Append rows to a repeated field. `fill_row` is inlined, because there may be thousands."""
    add = kvs.add
    for row in rows:
        kv = add()
        kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, lease = row
        if lease:
            kv.lease = lease


def _row(kv: KeyValue) -> Row:
    return Row(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _rows(kvs: Iterable[KeyValue]) -> tuple[Row, ...]:
    return tuple(map(_row, kvs))


def fill_range(response: RangeResponse, found: RangeResult) -> None:
    """Copy the rows, the count and the `more` flag of a range read's result into its protobuf response."""
    fill_rows(response.kvs, found.rows)
    response.more = found.more
    response.count = found.count


def fill_response(to: Reply | OperationResponse, result: OperationResult) -> ResponseHeader:
    """Fill in the response to a request or to an operation of a transaction, and return its header.

    Only the header's revision is set. In a transaction, only the outermost header has the other fields.
    """
    header: ResponseHeader
    if isinstance(result, PutResult):
        header = to.put.header
        if result.prev is not None:
            fill_row(to.put.prev_kv, result.prev)
    elif isinstance(result, UpdateResult):
        update = to.update
        header = update.header
        _, prev, update.existed, update.number, update.lease = result
        if prev is not None:
            fill_row(update.prev_kv, prev)
    elif isinstance(result, DeleteResult):
        header = to.delete.header
        to.delete.deleted = result.deleted
        fill_rows(to.delete.prev_kvs, result.prev)
    elif isinstance(result, TxnResult):
        return fill_transaction(to.txn, result)
    elif isinstance(result.found, RangeResult):
        header = to.range.header
        to.range.read_revision = result.read_revision
        fill_range(to.range, result.found)
    else:
        header = to.get.header
        to.get.read_revision = result.read_revision
        if result.found is not None:
            fill_row(to.get.kv, result.found)
    header.revision = result.revision
    return header


def fill_transaction(response: TxnResponse, result: TxnResult) -> ResponseHeader:
    """Fill in the response to a transaction, and return its header. See `fill_response`."""
    header = response.header
    header.revision, response.succeeded, results = result
    for operation_result in results:
        fill_response(response.responses.add(), operation_result)
    return header


def encode_result(to: Answer, result: Result | OperationResult) -> None:
    """Encode a write's result into `to`, the form in which a checkpoint stores it for retries of that write."""
    if isinstance(result, PutResult):
        to.put.revision = result.revision
        if result.prev is not None:
            fill_row(to.put.prev, result.prev)
    elif isinstance(result, UpdateResult):
        update = to.update
        update.revision, prev, update.existed, update.number, update.lease = result
        if prev is not None:
            fill_row(update.prev, prev)
    elif isinstance(result, DeleteResult):
        to.delete.revision = result.revision
        to.delete.deleted = result.deleted
        fill_rows(to.delete.prev, result.prev)
    elif isinstance(result, TxnResult):
        to.txn.revision = result.revision
        to.txn.succeeded = result.succeeded
        for operation_result in result.results:
            encode_result(to.txn.results.add(), operation_result)
    elif isinstance(result, ReadResult):
        _encode_read(to, result)
    elif isinstance(result, CompactResult):
        to.compact.revision = result.revision
    elif isinstance(result, NumbersResult):
        to.numbers.revision = result.revision
        to.numbers.numbers.extend(result.numbers)
    elif isinstance(result, BatchResult):
        to.batch.revision = result.revision
        for member in result.results:
            encode_result(to.batch.results.add(), member)
    elif isinstance(result, CommitResult):
        to.commit.revision = result.revision
        to.commit.attempt.CopyFrom(result.attempt)
        to.commit.others.CopyFrom(result.others)
        to.commit.members.extend(result.members)
        to.commit.time = result.time
        for operation_result in result.results:
            encode_result(to.commit.results.add(), operation_result)
    elif isinstance(result, Rejected):
        error = to.refused
        error.reason = result.reason
        error.message = result.message
        error.compact_revision = result.compact_revision
        error.token = result.token
        error.key = result.key
        error.number = result.number
    else:
        assert isinstance(result, AnswerLost), f"{result} is not the result of a write"
        to.lost.SetInParent()


def _encode_read(to: Answer, result: ReadResult) -> None:
    found = result.found
    if isinstance(found, RangeResult):
        to.range.revision = result.revision
        to.range.read_revision = result.read_revision
        to.range.more = found.more
        to.range.count = found.count
        fill_rows(to.range.rows, found.rows)
    else:
        to.row.revision = result.revision
        to.row.read_revision = result.read_revision
        if found is not None:
            fill_row(to.row.row, found)


def decode_result(answer: Answer) -> Result | OperationResult:
    """Decode a write's result that was stored in a checkpoint for retries. This reverses `encode_result`."""
    match answer.WhichOneof("result"):
        case "put":
            return PutResult(answer.put.revision, _row(answer.put.prev) if answer.put.HasField("prev") else None)
        case "update":
            update = answer.update
            prev = _row(update.prev) if update.HasField("prev") else None
            return UpdateResult(update.revision, prev, update.existed, update.number, update.lease)
        case "delete":
            return DeleteResult(answer.delete.revision, answer.delete.deleted, _rows(answer.delete.prev))
        case "txn":
            results = [cast(OperationResult, decode_result(saved)) for saved in answer.txn.results]
            return TxnResult(answer.txn.revision, answer.txn.succeeded, results)
        case "row":
            get = answer.row
            return ReadResult(get.revision, get.read_revision, _row(get.row) if get.HasField("row") else None)
        case "range":
            page = answer.range
            found = RangeResult(_rows(page.rows), page.more, page.count)
            return ReadResult(page.revision, page.read_revision, found)
        case "compact":
            return CompactResult(answer.compact.revision)
        case "numbers":
            return NumbersResult(answer.numbers.revision, tuple(answer.numbers.numbers))
        case "batch":
            members = [cast(MemberResult, decode_result(saved)) for saved in answer.batch.results]
            return BatchResult(answer.batch.revision, members)
        case "commit":
            commit = answer.commit
            results = [cast(OperationResult, decode_result(saved)) for saved in commit.results]
            return CommitResult(
                commit.revision, commit.attempt, results, commit.others, tuple(commit.members), commit.time
            )
        case "refused":
            error = answer.refused
            return Rejected(
                error.reason,
                error.message,
                compact_revision=error.compact_revision,
                token=error.token,
                key=error.key,
                number=error.number,
            )
    return AnswerLost()
