"""A shard in which tests stage, commit and resolve cross-shard transactions."""

from copy import deepcopy

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import LeasedPutRequest, Operation, PutRequest
from ostraka.v1.transaction_pb2 import (
    Attempt,
    CommitRequest,
    Part,
    ResolveRequest,
    Staged,
    StageRequest,
)
from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.machine import Machine
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import operation
from tests.server.rules.machine.splitting import split_entry

GROUP, CHILD, LEADER = 2, 3, 5


class Shard:
    def __init__(self, *commands, level=HIGHEST):
        self.base, self.level = DictBase(), level
        self.machine = Machine(self.base, self.base.state, group=GROUP)
        self.apply(*commands)

    def apply(self, *commands, round=1, time_ms=0):
        """Apply an entry with these commands, proposed in a ballot of this round, and return the results."""
        data = [command.SerializeToString() for command in commands]
        return apply(
            self.machine,
            Entry(format=self.level, round=round, proposer=LEADER, commands=data, group_ms=time_ms).SerializeToString(),
        )

    def restart(self):
        flush(self.machine, self.base)
        self.machine = Machine(self.base, self.base.state, group=GROUP)

    def split(self, at):
        """Split the shard at `at`, and return the child."""
        apply(self.machine, split_entry(CHILD, at))
        flush(self.machine, self.base)
        child = Shard()
        child.base = deepcopy(self.base)
        child.machine = Machine(child.base, child.base.state, group=CHILD)
        return child

    def value(self, key):
        row = self.machine.get(key)
        return None if row is None else row.value


def attempt(number=1, round=1, group=GROUP):
    return Attempt(group=group, round=round, replica=LEADER, number=number, anchor=b"a")


def part(*commands, compares=()):
    operations = [Operation(leased_put=c.leased_put) if c.HasField("leased_put") else operation(c) for c in commands]
    return Part(checks=[Part.Check(compares=compares)], operations=operations)


def stage(*commands, of=None, compares=()):
    return Command(stage=StageRequest(attempt=of or attempt(), part=part(*commands, compares=compares)))


def stage_without_checks(*commands):
    """Return the stage of a transaction without compares. If it fails, it is rejected instead of being staged."""
    command = stage(*commands)
    del command.stage.part.checks[:]
    return command


def resolve(*staged, of=None, key=b""):
    named = [Staged(group=each.group, slot=each.slot) for each in staged]
    return Command(resolve=ResolveRequest(attempt=of or attempt(), staged=named, start=key, end=key and key + b"\0"))


def commit(*commands, of=None, staged=()):
    return Command(commit=CommitRequest(attempt=of or attempt(), part=part(*commands), staged=staged))


def leased(key, lease, value=b"", ttl_ms=0):
    return Command(leased_put=LeasedPutRequest(put=PutRequest(key=key, value=value), lease=lease, ttl_ms=ttl_ms))
