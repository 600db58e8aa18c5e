"""Makes a request look as it does to older releases, which skip the fields that they do not know.

A leader of such a release can propose a request with newer fields inside it. Every replica must then reject the request
for the same reason as that leader does, whatever keys the newer fields name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ostraka.v1.exchange_pb2 import BatchRequest
from ostraka.v1.kv_pb2 import BY_KEY, DESCENDING_TIES_ASCENDING, Compare, Operation
from ostraka_server.commands import table
from ostraka_server.commands.spec import CommandSpec
from ostraka_server.levels import Level


def clear_newer_fields(spec: CommandSpec[Any], request: Any) -> None:
    """Clear the compare targets, operations and batch members of feature level 10 in a request, at any depth."""
    if spec is table.TXN:
        _clear_targets(request.compares)
        _clear_operations((*request.then, *request.otherwise))
    elif spec is table.STAGE or spec is table.COMMIT:
        _clear_targets(each for check in request.part.checks for each in (*check.compares, *check.partial))
        _clear_operations(request.part.operations)
    elif spec is table.FENCED:
        clear_newer_fields(*table.request_in(request))
    elif spec is table.BATCH:
        for command in request.commands:
            member, inner = table.request_in(command)
            if member.level > Level.LEASES:
                command.ClearField(member.name)
            else:
                clear_newer_fields(member, inner)


def clear_members_of_level_12(request: BatchRequest) -> None:
    """Clear the members of a batch that release 0.4 does not know. Their keys would otherwise be checked first."""
    for command in request.commands:
        member, _ = table.request_in(command)
        if member.level > Level.RELEASE_0_4:
            command.ClearField("request")


def _clear_targets(compares: Iterable[Compare]) -> None:
    for compare in compares:
        compare.ClearField("signed_lease")


def _clear_operations(operations: Iterable[Operation]) -> None:
    for operation in operations:
        kind = operation.WhichOneof("request")
        if kind == "update":
            operation.ClearField("update")
        elif kind == "range" and operation.range.sort_order == DESCENDING_TIES_ASCENDING:
            operation.range.sort_target = BY_KEY  # This makes it malformed, as an unknown sort order is.
        elif kind == "txn":
            clear_newer_fields(table.TXN, operation.txn)
