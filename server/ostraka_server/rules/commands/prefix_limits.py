"""Validates a client's request, and allows larger values and transactions under the prefix of etcd's API."""

from collections.abc import Callable
from typing import Any, NamedTuple

from ostraka._protocol.etcd_prefix import VALUE_BYTES_MAX as ETCD_VALUE_BYTES_MAX
from ostraka.v1 import common_pb2
from ostraka.v1.kv_pb2 import TxnRequest
from ostraka_server.rules.commands.bounds import Bounds, after_prefix
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import RESTORE_STATE
from ostraka_server.rules.commands.validation import Limits

NESTED_OPERATIONS_MAX = 5000
"""The size of all levels of a transaction together, which bounds the step that executes it.

With the default `txn_operations_max`, this admits every transaction of two levels that etcd accepts.
"""


class _PrefixLimits(NamedTuple):
    key_bytes_max: int
    value_bytes_max: int
    txn_operations_max: int


def validate(
    spec: CommandSpec[Any], request: Any, limits: Limits, etcd_prefix: Callable[[], bytes | None]
) -> Rejected | None:
    """Like `CommandSpec.validate`, but with the higher limits if all keys of the request have the prefix.

    `etcd_prefix` returns None if etcd's API is not enabled. It is called only for a request that is too large.
    """
    rejected = spec.validate(request, limits)
    if rejected is None or rejected.reason != common_pb2.TOO_LARGE:
        return rejected
    if spec is RESTORE_STATE:  # A restore uses this request to find out the configured limits.
        return rejected

    prefix = etcd_prefix()
    if prefix is None or not _lies_under(prefix, spec.bounds(request)):
        return rejected

    value_bytes_max = max(limits.value_bytes_max, ETCD_VALUE_BYTES_MAX)
    operations_max = limits.txn_operations_max
    if isinstance(request, TxnRequest) and _operations_as_in_etcd(request) <= operations_max:
        operations_max = max(operations_max, NESTED_OPERATIONS_MAX)
    return spec.validate(request, _PrefixLimits(limits.key_bytes_max, value_bytes_max, operations_max))


def _lies_under(prefix: bytes, bounds: Bounds | None) -> bool:
    """Return whether a request names keys, and all keys within its bounds have the prefix."""
    if bounds is None or bounds.start < prefix:
        return False
    prefix_end = after_prefix(prefix)
    return prefix_end is None or (bounds.end is not None and bounds.end <= prefix_end)


def _operations_as_in_etcd(request: TxnRequest) -> int:
    """Return the length of a transaction's longest list, plus the size of only its largest nested transaction."""
    operations = (*request.then, *request.otherwise)
    nested = [_operations_as_in_etcd(operation.txn) for operation in operations if operation.HasField("txn")]
    return max(len(request.compares), len(request.then), len(request.otherwise)) + max(nested, default=0)
