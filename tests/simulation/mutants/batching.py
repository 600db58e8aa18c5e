"""Bugs in batches of cross-shard transactions."""

from collections.abc import Iterable, Sequence
from unittest.mock import patch

from ostraka.v1.kv_pb2 import Operation
from ostraka.v1.transaction_pb2 import Staged
from ostraka_server.rules.machine.txn import participant
from ostraka_server.rules.machine.txn.staging import Stage
from tests.simulation.mutants.mutant import Patches


def skipped_members_applied() -> Patches:
    """A participant applies every member that it has staged, even if the anchor has not committed it."""
    original = Stage.committed_writes

    def committed_writes(self: Stage, staged: Staged) -> Iterable[tuple[Sequence[Operation], int]]:
        return original(self, Staged(members=self.members))

    return [patch.object(Stage, "committed_writes", committed_writes)]


def members_overlap() -> Patches:
    """A participant stages two members of one batch that write the same key."""
    return [patch.object(participant, "_conflicts_within", lambda wanted, claimed: False)]
