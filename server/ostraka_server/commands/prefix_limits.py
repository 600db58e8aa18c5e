"""Validates a client's request, and allows larger values and transactions under the prefix of etcd's API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ostraka._shared.etcd_prefix import VALUE_BYTES_MAX as ETCD_VALUE_BYTES_MAX
from ostraka.v1 import common_pb2
from ostraka.v1.kv_pb2 import TxnRequest
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.spec import CommandSpec
from ostraka_server.commands.table import RESTORE_STATE
from ostraka_server.commands.validation import Limits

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
    problem = spec.validate(request, limits)
    if problem is None or problem.reason != common_pb2.TOO_LARGE:
        return problem
    # A restore uses RESTORE_STATE to find out the configured limits.
    if spec is RESTORE_STATE or (prefix := etcd_prefix()) is None or (bounds := spec.bounds(request)) is None:
        return problem
    end = after_prefix(prefix)
    if bounds.start < prefix or (end is not None and (bounds.end is None or bounds.end > end)):
        return problem
    value_bytes_max = max(limits.value_bytes_max, ETCD_VALUE_BYTES_MAX)
    operations_max = limits.txn_operations_max
    if isinstance(request, TxnRequest) and _operations_as_in_etcd(request) <= operations_max:
        operations_max = max(operations_max, NESTED_OPERATIONS_MAX)
    return spec.validate(request, _PrefixLimits(limits.key_bytes_max, value_bytes_max, operations_max))


def _operations_as_in_etcd(request: TxnRequest) -> int:
    """Return the length of a transaction's longest list, plus the size of only its largest nested transaction."""
    nested = [_operations_as_in_etcd(each.txn) for each in (*request.then, *request.otherwise) if each.HasField("txn")]
    return max(len(request.compares), len(request.then), len(request.otherwise)) + max(nested, default=0)
