"""Validates the requests of etcd's KV service, and translates them and their responses. Nothing here does I/O.

Each function raises the error that etcd reports first. Messages are filled in place, because assigning a finished
message to a field copies it.
"""

from collections.abc import Iterable
from typing import Any

from ostraka.v1 import common_pb2
from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import Keyspace, signed, unsigned
from ostraka_server.rules.commands.txn_validation import written_twice
from ostraka_server.wire import etcd_pb2 as etcd

ABOVE_ALL = 1 << 63
"""A number that exceeds every revision and version."""

_ORDERS = {
    etcd.RangeRequest.NONE: kv.ORDER_UNSPECIFIED,
    etcd.RangeRequest.ASCEND: kv.ASCENDING,
    etcd.RangeRequest.DESCEND: kv.DESCENDING,
}
_SORT_TARGETS = {
    etcd.RangeRequest.KEY: kv.BY_KEY,
    etcd.RangeRequest.VERSION: kv.BY_VERSION,
    etcd.RangeRequest.CREATE: kv.BY_CREATE_REVISION,
    etcd.RangeRequest.MOD: kv.BY_MOD_REVISION,
    etcd.RangeRequest.VALUE: kv.BY_VALUE,
}
_OPERATORS = {
    etcd.Compare.EQUAL: kv.Compare.EQUAL,
    etcd.Compare.NOT_EQUAL: kv.Compare.NOT_EQUAL,
    etcd.Compare.GREATER: kv.Compare.GREATER,
    etcd.Compare.LESS: kv.Compare.LESS,
}
_COUNTERS = {
    etcd.Compare.VERSION: "version",
    etcd.Compare.CREATE: "create_revision",
    etcd.Compare.MOD: "mod_revision",
}
"""The compare targets that are never negative. Their fields have the same names in both APIs."""


# Reads


def check_range(request: etcd.RangeRequest) -> None:
    """Raise EtcdError if a range request is malformed."""
    if not request.key:
        raise Known.EMPTY_KEY.error()
    if request.sort_order not in _ORDERS or request.sort_target not in _SORT_TARGETS:
        raise Known.INVALID_SORT_OPTION.error()


def is_get(request: etcd.RangeRequest) -> bool:
    """Return whether a range request reads one key with its value, so that a native get can serve it."""
    return not (
        request.range_end
        or request.keys_only
        or request.count_only
        or request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def fill_range(to: kv.RangeRequest, request: etcd.RangeRequest, keyspace: Keyspace) -> None:
    """Translate a valid range request, except for its consistency level.

    A negative limit, revision or minimum has no effect, and a negative maximum excludes every key.
    """
    to.key, to.range_end = keyspace.range(request.key, request.range_end)
    to.limit = max(0, request.limit)
    to.revision = max(0, request.revision)
    to.keys_only = request.keys_only
    to.count_only = request.count_only
    to.sort_order = _ORDERS[request.sort_order]
    to.sort_target = _SORT_TARGETS[request.sort_target]
    if to.sort_order == kv.DESCENDING and to.sort_target != kv.BY_KEY:
        to.sort_order = kv.DESCENDING_TIES_ASCENDING

    if request.max_mod_revision < 0 or request.max_create_revision < 0:
        to.min_mod_revision = ABOVE_ALL
    else:
        to.min_mod_revision = max(0, request.min_mod_revision)
        to.max_mod_revision = request.max_mod_revision
        to.min_create_revision = max(0, request.min_create_revision)
        to.max_create_revision = request.max_create_revision


def fill_get_response(to: etcd.RangeResponse, response: kv.GetResponse, keyspace: Keyspace) -> None:
    """Translate the response to a get, except for its header."""
    if response.HasField("kv"):
        keyspace.fill_kv(to.kvs.add(), response.kv)
        to.count = 1


def fill_range_response(to: etcd.RangeResponse, response: kv.RangeResponse, keyspace: Keyspace) -> None:
    """Translate the response to a range, except for its header."""
    add_kvs(to.kvs, response.kvs, keyspace)
    to.more = response.more
    to.count = response.count


def add_kvs(to: Any, kvs: Iterable[common_pb2.KeyValue], keyspace: Keyspace) -> None:
    """Append native keys to a repeated field. `Keyspace.fill_kv` is inlined, because there may be thousands."""
    add = to.add
    skipped = len(keyspace.prefix)
    for native in kvs:
        added = add()
        added.key = native.key[skipped:]
        added.value = native.value
        added.version = native.version
        added.create_revision = native.create_revision
        added.mod_revision = native.mod_revision
        lease = native.lease
        if lease:
            added.lease = signed(lease)


# Writes


def fill_put(to: Command | kv.Operation, request: etcd.PutRequest, keyspace: Keyspace) -> None:
    """Validate a put, and translate it to a put, a leased put or an update."""
    if not request.key:
        raise Known.EMPTY_KEY.error()
    key = keyspace.key(request.key)
    if request.ignore_value or request.ignore_lease:
        _fill_update(to.update, key, request)
        return
    if request.lease:
        to.leased_put.lease = unsigned(request.lease)
        put = to.leased_put.put
    else:
        put = to.put
    put.key = key
    put.value = request.value
    put.prev_kv = request.prev_kv


def _fill_update(to: kv.UpdateRequest, key: bytes, request: etcd.PutRequest) -> None:
    if request.ignore_value and request.value:
        raise Known.VALUE_PROVIDED.error()
    if request.ignore_lease and request.lease:
        raise Known.LEASE_PROVIDED.error()
    to.key = key
    to.must_exist = True
    to.prev_kv = request.prev_kv
    if not request.ignore_value:
        to.value = request.value
    if request.lease:
        to.expiry = kv.UpdateRequest.ATTACH
        to.lease = unsigned(request.lease)
    elif not request.ignore_lease:
        to.expiry = kv.UpdateRequest.REMOVE


def fill_put_response(to: etcd.PutResponse, response: kv.PutResponse | kv.UpdateResponse, keyspace: Keyspace) -> None:
    """Translate the response to a put, except for its header."""
    if response.HasField("prev_kv"):
        keyspace.fill_kv(to.prev_kv, response.prev_kv)


def fill_delete(to: kv.DeleteRequest, request: etcd.DeleteRangeRequest, keyspace: Keyspace) -> None:
    """Validate and translate a delete."""
    if not request.key:
        raise Known.EMPTY_KEY.error()
    to.key, to.range_end = keyspace.range(request.key, request.range_end)
    to.prev_kv = request.prev_kv


def fill_delete_response(to: etcd.DeleteRangeResponse, response: kv.DeleteResponse, keyspace: Keyspace) -> None:
    """Translate the response to a delete, except for its header."""
    to.deleted = response.deleted
    add_kvs(to.prev_kvs, response.prev_kvs, keyspace)


# Transactions


def translate_txn(request: etcd.TxnRequest, keyspace: Keyspace) -> kv.TxnRequest:
    """Validate and translate a transaction. It is linearizable, even if it has only `serializable` ranges."""
    native = kv.TxnRequest()
    has_several = _fill_txn(native, request, keyspace, keyspace.limits.txn_operations_max)
    # Only a branch with several operations can write a key twice, so other transactions skip this second traversal.
    if has_several and written_twice(native):
        raise Known.DUPLICATE_KEY.error()
    return native


def _fill_txn(to: kv.TxnRequest, request: etcd.TxnRequest, keyspace: Keyspace, operations_max: int) -> bool:
    """Translate one level of a transaction. Return whether some branch has several operations."""
    # `[:]` copies a repeated field to a list in one call, instead of one call into protobuf for each item.
    compares = request.compare[:]
    success = request.success[:]
    failure = request.failure[:]
    operation_count = max(len(success), len(failure))
    # As in etcd, the levels of a nested transaction share the limit, but siblings are not added up.
    operations_left = operations_max - max(len(compares), operation_count)
    if operations_left < 0:
        raise Known.TOO_MANY_OPERATIONS.error()

    to.SetInParent()
    has_several = operation_count > 1
    for compare in compares:
        _fill_compare(to.compares.add(), compare, keyspace)
    for branch, translated in ((success, to.then), (failure, to.otherwise)):
        for operation in branch:
            has_several |= _fill_operation(translated.add(), operation, keyspace, operations_left)
    return has_several


def _fill_operation(to: kv.Operation, operation: etcd.RequestOp, keyspace: Keyspace, operations_max: int) -> bool:
    """Translate an operation. Return whether it is a transaction in which some branch has several operations."""
    kind = operation.WhichOneof("request")
    if kind == "request_put":
        fill_put(to, operation.request_put, keyspace)
    elif kind == "request_range":
        request = operation.request_range
        check_range(request)
        if is_get(request):
            to.get.key = keyspace.key(request.key)
            to.get.revision = max(0, request.revision)
        else:
            fill_range(to.range, request, keyspace)
    elif kind == "request_delete_range":
        fill_delete(to.delete, operation.request_delete_range, keyspace)
    elif kind == "request_txn":
        return _fill_txn(to.txn, operation.request_txn, keyspace, operations_max)
    else:
        raise Known.KEY_NOT_FOUND.error()  # This is what etcd reports for an empty operation.
    return False


def _fill_compare(to: kv.Compare, compare: etcd.Compare, keyspace: Keyspace) -> None:
    """Translate a compare. Its `target` selects the operand, which is zero or empty if another one is set.

    As in etcd, an unknown operator is true, and an unknown target counts as equal.
    """
    if not compare.key:
        raise Known.EMPTY_KEY.error()
    to.key, to.range_end = keyspace.range(compare.key, compare.range_end)
    target = compare.target
    operator = _OPERATORS.get(compare.result)
    if operator is None:
        # A comparison of the value of a missing key is always false, so this one is true exactly if the key exists.
        if target == etcd.Compare.VALUE:
            to.operator = kv.Compare.GREATER
            to.version = 0
        else:
            _fill_constant(to, holds=True)
        return

    if target in _COUNTERS:
        field = _COUNTERS[target]
        operand = getattr(compare, field)
        if operand < 0:  # The native field is unsigned, and every stored number is greater.
            _fill_constant(to, holds=operator in (kv.Compare.NOT_EQUAL, kv.Compare.GREATER))
        else:
            to.operator = operator
            setattr(to, field, operand)
    elif target == etcd.Compare.VALUE:
        to.operator = operator
        to.value = compare.value
    elif target == etcd.Compare.LEASE:
        to.operator = operator
        if operator in (kv.Compare.EQUAL, kv.Compare.NOT_EQUAL):
            to.lease = unsigned(compare.lease)
        else:  # etcd orders the ids of leases as signed numbers.
            to.signed_lease = compare.lease
    else:  # The target is unknown.
        _fill_constant(to, holds=operator == kv.Compare.EQUAL)


def _fill_constant(to: kv.Compare, *, holds: bool) -> None:
    """Make a compare always true or always false. It keeps its keys, so the caller's permissions are still checked."""
    to.operator = kv.Compare.LESS
    to.version = ABOVE_ALL if holds else 0


def fill_txn_response(to: etcd.TxnResponse, response: kv.TxnResponse, keyspace: Keyspace) -> None:
    """Translate the response to a transaction, except for its header.

    As in etcd, the header of an operation has only the revision, and that of a nested transaction is empty.
    """
    to.succeeded = response.succeeded
    for operation in response.responses[:]:
        kind = operation.WhichOneof("response")
        added = to.responses.add()
        if kind == "txn":
            added.response_txn.header.SetInParent()
            fill_txn_response(added.response_txn, operation.txn, keyspace)
        else:
            assert kind is not None, "every operation has a response"
            field, fill = _RESPONSES[kind]
            result = getattr(operation, kind)
            translated = getattr(added, field)
            translated.header.revision = result.header.revision
            fill(translated, result, keyspace)


_RESPONSES: dict[str, tuple[str, Any]] = {
    "get": ("response_range", fill_get_response),
    "range": ("response_range", fill_range_response),
    "put": ("response_put", fill_put_response),
    "update": ("response_put", fill_put_response),
    "delete": ("response_delete_range", fill_delete_response),
}
"""For each kind of native response in a transaction, the field of etcd's response and the function that fills it."""
