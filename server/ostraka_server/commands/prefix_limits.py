"""Validates a client's request, and allows larger values under the prefix of etcd's API, as its clients expect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ostraka._shared.etcd_prefix import VALUE_BYTES_MAX as ETCD_VALUE_BYTES_MAX
from ostraka.v1 import common_pb2
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.spec import CommandSpec
from ostraka_server.commands.table import RESTORE_STATE
from ostraka_server.commands.validation import Limits


class _PrefixLimits(NamedTuple):
    key_bytes_max: int
    value_bytes_max: int
    txn_operations_max: int


def validate(
    spec: CommandSpec[Any], request: Any, limits: Limits, etcd_prefix: Callable[[], bytes | None]
) -> Rejected | None:
    """Like `CommandSpec.validate`, but with the higher value limit if all keys of the request have the prefix.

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
    return spec.validate(request, _PrefixLimits(limits.key_bytes_max, value_bytes_max, limits.txn_operations_max))
