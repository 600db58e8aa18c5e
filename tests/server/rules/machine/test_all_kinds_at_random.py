"""Under random commands of all kinds, a replica that flushes, reclaims and restarts matches one that does not."""

from copy import deepcopy
from random import Random

import pytest

from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store, copy_for_child
from ostraka_server.rules.machine import ChangeQuery, Machine
from ostraka_server.wire.entry_pb2 import Entry
from tests import audit
from tests.server.rules.machine.bases import DictBase, apply, flush, ranged
from tests.server.rules.machine.mvcc.change_model import all_changes
from tests.server.rules.machine.random_requests import KEYS, Requests, comparable


class Twins:
    """Two replicas of a shard."""

    def __init__(self, group, base, factory, changes=()):
        self.group, self.base, self.factory = group, base, factory
        self.changes = list(changes)  # These are the changes that were applied at level 10.
        self.store = Store.open(factory, owner(group))
        self.steady = Machine(base, base.state, group=group)
        self.restart()

    def restart(self):
        self.restarting, self.delta = Machine(self.store, self.store.state() or EMPTY_STATE, group=self.group), None

    def apply(self, payload):
        expected, results = apply(self.steady, payload), apply(self.restarting, payload)
        assert list(map(comparable, results)) == list(map(comparable, expected))
        assert self.restarting.digest == self.steady.digest
        assert self.restarting.last_changes() == self.steady.last_changes()
        if self.steady.level >= Level.WATCHES:
            self.changes += self.steady.last_changes()

    def check_changes(self):
        """The history has the changes that were applied, including those before a split, with their leases."""
        machine, key_range = self.restarting, self.restarting.key_range
        if self.changes:
            after = max(self.changes[0][0], machine.compact_revision) - 1
            after += machine.check_changes(after) is not None  # The compaction was applied at level 9.
            query = ChangeQuery(key_range.start, key_range.end or None, after, machine.revision, prev=True)
            expected = [change for change in self.changes if change[0] > after and key_range.has(change[1])]
            assert all_changes(machine, query, 2000) == expected

    def flush_a_step(self):
        if self.delta is None:
            self.delta = self.restarting.begin_flush()
        else:
            self.store.write(self.delta)
            self.restarting.end_flush()
            self.delta = None

    def flush(self):
        while self.restarting.unflushed_entries:
            self.flush_a_step()

    def reclaim(self):
        self.store.garbage.delete_outside(*self.restarting.flushed_range, 100)
        self.store.garbage.reclaim(self.restarting.reclaimable_revision, 100)

    def child(self, group):
        self.flush()
        flush(self.steady, self.base)
        factory = MemoryFactory(name=f"group {group}")
        copy_for_child(self.factory, self.group, image := factory.begin(), owner(group))
        factory.replace(image)
        return Twins(group, deepcopy(self.base), factory, self.changes)

    def check(self):
        self.flush()
        start, end = self.steady.key_range.range
        rows, expected = (ranged(each, start or b"\0", end or b"\0") for each in (self.restarting, self.steady))
        assert end == b"\0" or list(rows.rows) == list(expected.rows)
        if self.steady.applied_slot > self.steady.key_range.split_slot:
            assert all(map(self.steady.get, self.steady.lessor.leases.attached))
        assert audit.machine_differences(self.steady) == audit.machine_differences(self.restarting) == []
        self.store.close()


def owner(group):
    return Owner("0" * 16, "n1", group)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(20))
def test_flushes_restarts_and_splits_change_no_result(seed):
    random, time_ms = Random(seed), 1000
    level = random.choice([Level.TRANSACTIONS, HIGHEST, HIGHEST])
    shards = [Twins(1, DictBase(), MemoryFactory(name="group 1"))]
    for _ in range(200):
        twins = random.choice(shards)
        time_ms += random.choice([0, 0, 0, 10, 10, 50, 150])
        level = HIGHEST if random.random() < 0.005 else level
        requests = Requests(random, twins.steady)
        entry = Entry(format=level, proposer=7, round=1, wall_ms=1_800_000_000_000 + 100 * time_ms, group_ms=time_ms)
        if random.random() < 0.02:
            entry.split.group, entry.split.at, entry.group_ms = len(shards) + 1, random.choice(KEYS[2:]), 0
        else:
            entry.commands.extend(each.SerializeToString() for each in requests.some(requests.command))
        twins.apply(entry.SerializeToString())
        if twins.steady.key_range.was_split_at(twins.steady.applied_slot):
            shards.append(twins.child(len(shards) + 1))
        elif (chance := random.random()) < 0.1:
            twins.flush()
            twins.restart()
        elif chance < 0.3:
            twins.flush_a_step()
        elif chance < 0.35:
            twins.reclaim()
        elif chance < 0.45:
            twins.check_changes()
    for twins in shards:
        twins.check_changes()
        twins.check()
