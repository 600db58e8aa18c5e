"""Bugs that make an increment take effect twice, not at all, or beyond its bounds."""

from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

from ostraka._aio.transactions.write_buffer import WriteBuffer
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Operation
from ostraka_server.rules.machine import machine, sessions
from ostraka_server.rules.machine.txn import evaluation, participant
from tests.simulation.mutants.mutant import Patches


def increments_not_saved() -> Patches:
    """A session does not save the result of an update, so a retry increments the counter again."""

    def is_final(command: Command, result: Any) -> bool:
        is_update = any(each.HasField("update") for each in (command, *command.batch.commands))
        return sessions.is_final(command, result) and not is_update

    return [patch.object(machine, "is_final", is_final)]


def increments_not_staged() -> Patches:
    """A shard responds to the updates in its part of a cross-shard transaction, but does not stage their writes."""

    def staged_writes(operations: Iterable[Operation], workspace: Any) -> list[Operation]:
        others = [each for each in operations if not each.HasField("update")]
        return evaluation.staged_writes(others, workspace)

    return [patch.object(participant, "staged_writes", staged_writes)]


def bounds_ignored_in_transactions() -> Patches:
    """A shard checks the bounds of an increment only if it is a command of its own."""
    return [patch.object(evaluation, "check_counter", lambda request, prev, counters: None)]


def bounds_dropped_by_the_buffer() -> Patches:
    """A transaction function sends the sum of its increments without their bounds."""
    return [patch.object(WriteBuffer, "_keep", lambda buffer, bound: None)]
