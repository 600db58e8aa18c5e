"""Replicas reach the same results whatever they have flushed, and whatever their layouts, caches and step sizes are.

Every limit is lowered, so that random commands land on it.
"""

from functools import cache
from itertools import count
from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.config import Limits
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store
from ostraka_server.replica.disk.store.layout import SMALL_THRESHOLDS, Thresholds
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.mvcc.cache import RowCache
from ostraka_server.wire.entry_pb2 import Entry
from ostraka_server.wire.record_pb2 import Session
from tests.model import constants
from tests.server.rules.machine.bases import DictBase, apply, flush, ranged
from tests.server.rules.machine.commands import validate
from tests.server.rules.machine.random_requests import IDS, Requests, comparable
from tests.tiers import quick_and_deep

ENTRIES = 120
SHORT_SEEDS = range(6)


class Crowding(Requests):
    """Generates requests that fill a shard, and that read, delete, lease and lock much of it."""

    keys = (*(b"k%02d" % number for number in range(14)), b"k07-with-a-long-name")

    def put(self):
        return dict(super().put(), value=self.value())

    def value(self):
        return self.pick([b"", b"", b"1", b"1", b"1", b"1", bytes(40), bytes(150), bytes(450)])

    def puts(self):
        keys = self.random.sample(self.keys, 8)
        return {"keys": keys, "values": [self.value() for _ in keys]}

    def delete(self):
        return dict(self.span(), prev_kv=self.maybe(0.6))

    def register(self):
        return {"client": self.pick(range(5, 10))}

    def fence(self):
        return dict(super().fence(), name=self.lock())

    def lock(self):
        return self.pick(self.keys[:3])

    def acquire(self):
        return dict(super().acquire(), name=self.lock())

    def release(self):
        return dict(super().release(), name=self.lock())

    def deletes(self):
        """Return a transaction that deletes short ranges and single keys, so that it ends near the limits."""
        existing = [row.key for row in ranged(self.machine).rows] or self.keys
        operations = [self.one("range")] if self.maybe() else []
        for _ in range(4):
            first = self.random.randrange(len(existing))
            last = existing[first : first + self.pick([1, 2, 3])][-1]
            span = {"key": existing[first], "range_end": last + b"\0" if self.maybe(0.4) else b""}
            operations.append({"delete": dict(span, prev_kv=self.maybe(0.8))})
        return Command(txn={"then": operations})

    def batched_txns(self):
        return Command(txns={"txns": [{"then": [{"get": {"key": self.key()}}, self.one("put")]} for _ in range(3)]})

    def leased_keys(self):
        lease = self.pick(IDS)
        puts = [{"leased_put": {"put": {"key": self.key()}, "lease": lease, "ttl_ms": 300}} for _ in range(3)]
        return Command(batch={"commands": puts})

    def restore_step(self):
        run = self.machine.restore.run
        if not self.machine.restore.is_closed:
            return Command(restore_begin={"key": b"\0", "run": run + 1, "backup": "b"})
        if self.maybe(0.6):
            keys, twos = self.keys[:6], [2] * 6
            rows = {"keys": keys, "values": keys, "create_revisions": twos, "mod_revisions": twos, "versions": [1] * 6}
            rows["lease_ids"] = [0] * 6
            return Command(restore_import={"key": b"\0", "run": run, "rows": rows})
        if self.maybe(0.6):
            return Command(restore_reset={"key": b"\0", "run": run + 1, "previous_run": run, "backup": "b"})
        return Command(restore_finish={"key": b"\0", "run": run, "revision": self.machine.revision + 1})

    def command(self):
        if self.machine.restore.is_closed or (self.machine.applied_slot == 1 and self.maybe(0.7)):
            return self.restore_step()
        if self.maybe(0.6):
            return super().command()
        make = self.pick([self.deletes, self.deletes, self.batched_txns, self.leased_keys, None, None])
        command = Command(puts=self.puts()) if make is None else make()
        if self.maybe():
            command.client, command.sequence = self.pick(range(5, 10)), self.pick([1, 2])
        return command if validate(command, Limits()) is None else self.command()


class Replica:
    """A replica with a random layout, cache, clock and budgets, which flushes and restarts at random times."""

    def __init__(self, random):
        self.random = random
        self.budgets = {name: random.choice([1, 2, 3, constants.defined()[name]]) for name in sorted(constants.BUDGETS)}
        self.flush_chance = random.choice([0.05, 0.3, 1])
        self.cache_bytes = random.choice([0, 3000, 1 << 20])
        self.clock_step_s = random.choice([0, 0.001])

        factory = MemoryFactory()
        factory.thresholds = random.choice([SMALL_THRESHOLDS, Thresholds()])
        self.store = Store.open(factory, Owner("cluster", "node", 1))
        self.restart()

    def restart(self):
        now = count(0.0, self.clock_step_s).__next__
        self.machine = Machine(self.store, self.store.state() or EMPTY_STATE, cache=RowCache(self.cache_bytes), now=now)
        self.delta = None

    def apply(self, payload):
        """Apply an entry, and return its outcome. A flush may be committed between any two steps."""
        with constants.replaced(self.budgets):
            while self.machine.advance(self.machine.applied_slot + 1, payload):
                if self.delta is not None and self.random.random() < 0.1:
                    self.store.write(self.delta)
            outcome = outcome_of(self.machine, payload)
            if self.random.random() < self.flush_chance:
                self.maintain()
        return outcome

    def maintain(self):
        self.flush_a_step()
        self.store.garbage.reclaim(self.machine.reclaimable_revision, 2)
        if self.random.random() < 0.2:
            self.flush()
            self.restart()

    def flush_a_step(self):
        if self.delta is None:
            self.delta = self.machine.begin_flush()
        else:
            self.store.write(self.delta)
            self.machine.end_flush()
            self.delta = None

    def flush(self):
        while self.machine.unflushed_entries:
            self.flush_a_step()


def outcome_of(machine, payload):
    results = apply(machine, payload)
    meters = [(meter.size_bytes, meter.next_key) for meter in machine.usage.meters]
    return list(map(comparable, results)), machine.digest, machine.last_changes(), meters


def records_of(base):
    """Return a checkpoint's records. The numbers that order the sessions by their last use may differ in gaps."""
    records = dict(base.records())
    sessions = {name: Session.FromString(records.pop(name)) for name in list(records) if name.startswith(b"session/")}
    by_use = sorted(sessions, key=lambda name: sessions[name].used)
    for session in sessions.values():
        session.ClearField("used")
    return records, [(name, sessions[name]) for name in by_use]


def random_entry(random, machine, level, time_ms):
    entry = Entry(format=level, proposer=7, round=1, wall_ms=1_800_000_000_000 + 100 * time_ms, group_ms=time_ms)
    if machine.lessor.leases.due() is not None and random.random() < 0.5:  # A leader's own entry for expiry.
        return entry.SerializeToString()

    requests = Crowding(random, machine)
    entry.commands.extend(each.SerializeToString() for each in requests.some(requests.command, 1))
    if random.random() < 0.05:
        entry.metering.meters.revision = machine.applied_slot
        for prefix in (b"j", b"k", b"k0"):
            entry.metering.meters.meters.add(prefix=prefix, id=machine.applied_slot)
    elif random.random() < 0.2:
        entry.metering.SetInParent()
    return entry.SerializeToString()


@cache
def history(seed):
    """Return random entries, their outcomes on a replica that has everything in memory, and its final state."""
    random = Random(seed)
    base = DictBase()
    machine = Machine(base, EMPTY_STATE)
    first_level, last_level = [(HIGHEST, HIGHEST), (Level.RELEASE_0_4,) * 2, (Level.WATCHES, HIGHEST)][seed % 3]
    entries, outcomes, time_ms = [], [], 1000
    with constants.replaced(constants.LIMITS):
        for slot in range(1, ENTRIES + 1):
            time_ms += random.choice([0, 10, 10, 10, 50, 400])
            entries.append(random_entry(random, machine, first_level if slot < ENTRIES / 2 else last_level, time_ms))
            outcomes.append(outcome_of(machine, entries[-1]))
        flush(machine, base)
    return entries, outcomes, (ranged(machine), records_of(base))


@pytest.mark.deep
def test_every_constant_is_a_limit_a_budget_or_a_unit():
    assert sorted([*constants.LIMITS, *constants.BUDGETS, *constants.UNITS]) == sorted(constants.defined())


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep(SHORT_SEEDS, range(6, 40)))
def test_no_result_depends_on_flushes_layouts_caches_or_budgets(seed):
    entries, outcomes, final_state = history(seed)
    for number in range(3):
        with constants.replaced(constants.LIMITS):
            replica = Replica(Random(f"{seed}/{number}"))
            for slot, (payload, expected) in enumerate(zip(entries, outcomes, strict=True), 1):
                assert replica.apply(payload) == expected, f"replica {number} diverged in slot {slot}"
            replica.flush()
        assert (ranged(replica.machine), records_of(replica.store)) == final_state
        replica.store.close()


def is_decided_by(limit, seed):
    """Return whether a history has another outcome if one limit has its real value."""
    entries, outcomes, (_, records) = history(seed)
    base = DictBase()
    with constants.replaced(constants.LIMITS | {limit: constants.defined()[limit]}):
        machine = Machine(base, EMPTY_STATE)
        if any(outcome_of(machine, payload) != expected for payload, expected in zip(entries, outcomes, strict=True)):
            return True
        flush(machine, base)
    return records_of(base) != records


@pytest.mark.scaled
@pytest.mark.parametrize("limit", constants.LIMITS)
def test_the_random_commands_reach_every_limit(limit):
    assert any(is_decided_by(limit, seed) for seed in range(40))
