"""Under random commands of all kinds, a replica that flushes, reclaims and restarts matches one that does not."""

from __future__ import annotations

from copy import deepcopy
from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import UpdateRequest
from ostraka_server.commands.result_codec import encode_result
from ostraka_server.commands.results import StagedResult
from ostraka_server.commands.table import TXN
from ostraka_server.config import Limits
from ostraka_server.disk.store import MemoryFactory, Owner, Store, copy_for_child
from ostraka_server.levels import HIGHEST, Level
from ostraka_server.machine import ChangeQuery, Machine
from ostraka_server.values import EMPTY_STATE
from ostraka_server.wire.entry_pb2 import Entry
from ostraka_server.wire.record_pb2 import Answer
from tests import audit
from tests.machine.bases import DictBase, apply, flush, ranged
from tests.machine.commands import validate
from tests.machine.mvcc.change_model import all_changes

KEYS = [b"\0", b"a", b"a\0", b"f", b"m", b"m\0", b"z", b"\xff"]
HUGE = 2**64 - 1
IDS = [1, 2, 3, 4, HUGE]
"""The ids of leases and of lock owners."""
SMALL = [
    "put",
    "update",
    "delete",
    "leased_put",
    "fenced",
    "grant",
    "renew",
    "revoke",
    "acquire",
    "release",
    "proclaim",
]
PARTS = ["stage", "stage", "commit", "resolve", "resolve", "outcome", "forget"]
KINDS = [*SMALL, *PARTS, "leased_put", "acquire", "txn", "txn", "puts", "batch", "compact", "register", "close"]
TARGETS = ["version", "create_revision", "mod_revision", "lease", "held", "unchanged_since"]


class Requests:
    """Generates requests. Each method returns the fields of one kind, which usually have an effect on the machine."""

    def __init__(self, random, machine):
        self.pick, self.random, self.machine = random.choice, random, machine

    def one(self, *kinds):
        kind = self.pick(kinds)
        return {kind: getattr(self, kind)()}

    def some(self, make, least=0):
        return [make() for _ in range(self.random.randint(least, 3))]

    def maybe(self, chance=0.3):
        return self.random.random() < chance

    def key(self):
        return self.pick(KEYS if self.maybe(0.03) else list(filter(self.machine.key_range.has, KEYS)))

    def span(self):
        key, end = sorted((self.key(), self.key()))
        return {"key": key, "range_end": self.pick([b"", b"", end, self.machine.key_range.end or b"\0"])}

    def revision(self):
        return self.pick([0, 0, 0, 0, 1, max(1, self.machine.revision - 3), self.machine.revision, HUGE])

    def ttl(self):
        return self.pick([100, 300, 2000])

    def put(self):
        return {"key": self.key(), "value": self.pick([b"", b"1"]), "prev_kv": self.maybe(0.1)}

    def update(self):
        expiry, change = self.pick(range(4)), self.pick([{}, {"value": b"x"}, {"increment": 1}, {"increment": -3}])
        ttl_ms = self.ttl() if expiry in (UpdateRequest.SET, UpdateRequest.SET_IF_NONE) else 0
        return dict(change, key=self.key(), expiry=expiry, ttl_ms=ttl_ms, prev_kv=self.maybe(0.1))

    def puts(self):
        keys = self.some(self.key, 1)
        return {"keys": keys, "values": keys}

    def delete(self):
        return dict(self.span(), prev_kv=self.maybe(0.1))

    def get(self):
        return {"key": self.key(), "revision": self.revision()}

    def range(self):
        order = {
            "sort_order": self.pick(range(3)),
            "sort_target": self.pick(range(5)),
            "limit": self.pick([0, 1, HUGE]),
        }
        flags = {name: self.maybe() for name in ("keys_only", "count_only", "without_count")}
        return dict(self.span(), revision=self.revision(), min_mod_revision=self.revision(), **order, **flags)

    def leased_put(self):
        return {"put": self.put(), "lease": self.pick(IDS), "ttl_ms": self.pick([0, self.ttl()])}

    def compare(self):
        return dict(self.span(), operator=self.pick([0, 0, 1, 2, 3]), **{self.pick(TARGETS): self.revision()})

    def operation(self, *more):
        operation = self.one("get", "range", "put", "update", "delete", "leased_put", "leased_put", *more)
        operation.get("leased_put", {}).pop("ttl_ms", None)
        return operation

    def txn(self):
        nested = ["txn"] if self.maybe() else []
        then, otherwise = (self.some(lambda: self.operation(*nested)) for _ in range(2))
        return {"compares": self.some(self.compare)[:1], "then": then, "otherwise": otherwise}

    def fence(self):
        return {"name": (name := self.key()), "token": self.machine.lessor.locks.token(name) or 1}

    proclaim = fence

    def fenced(self):
        return dict(fences=[self.fence()], **self.one("put", "delete", "txn", "leased_put"))

    def batch(self):
        return {"commands": self.some(lambda: self.one(*SMALL), 1)}

    def grant(self):
        return dict(self.revoke(), ttl_ms=self.ttl())

    def renew(self):
        leases, ttl_ms = self.some(lambda: self.pick(IDS), 1), self.pick([0, self.ttl(), self.ttl(), HUGE])
        return {
            "key": self.key(),
            "leases": leases,
            "ttl_ms": ttl_ms,
            "add": self.maybe(),
            "shards": self.pick([[], [9, 1]]),
        }

    def revoke(self):
        return {"key": self.key(), "lease": self.pick(IDS)}

    def acquire(self):
        return {"name": self.key(), "owner": self.pick(IDS), "ttl_ms": self.ttl(), "no_wait": self.maybe(0.1)}

    def release(self):
        owner = self.pick([0, *IDS])
        return {"name": self.key(), "owner": owner, "force": not owner, "only_waiting": self.maybe(0.1)}

    def compact(self):
        return {"revision": self.revision()}

    def register(self):
        return {"client": self.pick([7, 8])}

    def close(self):
        return {"client": 8}

    def attempt(self):
        return {
            "group": self.machine.key_range.group,
            "round": 1,
            "replica": 7,
            "number": self.pick(range(4)),
            "anchor": self.key(),
        }

    def here(self):
        return {"start": self.machine.key_range.start, "end": self.machine.key_range.end}

    def stage(self):
        """Coordinators stage only the shard's own keys, and only for transactions that the gateway accepted."""
        while True:
            operations, compares = self.some(self.operation), self.some(self.compare)[:1]
            whole = Command(txn={"compares": compares, "then": operations}).txn
            if not (TXN.validate(whole, Limits()) or self.machine.key_range.check(TXN, whole)):
                part = {"checks": [{"compares": compares, "expected": self.pick([0, 0, 1])}], "operations": operations}
                return dict(self.here(), attempt=self.attempt(), part=part)

    def commit(self):
        return dict(self.stage(), staged=[{"group": 9, "slot": 1}])

    def resolve(self):
        stages = list(self.machine.staging.stages.values())
        if not stages:
            return dict(self.here(), attempt=self.attempt())
        stage = self.pick(stages)
        staged = [] if self.maybe() else [{"group": stage.group, "slot": stage.slot}]
        return dict(self.here(), attempt=stage.attempt, staged=staged)

    def outcome(self):
        return {"attempt": self.attempt()}

    def forget(self):
        return {"attempts": [self.attempt()]}

    def command(self):
        while True:
            command = Command(**self.one(*KINDS))
            kind = command.WhichOneof("request")
            if (kind == "commit" or kind not in PARTS) and self.maybe():
                command.client, command.sequence = self.pick([7, 8]), self.machine.applied_slot // 4 + self.pick([0, 1])
                command.answered_below = max(0, command.sequence - 3)
            if kind in PARTS or validate(command, Limits()) is None:
                return command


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
        self.store.delete_outside(*self.restarting.flushed_range, 100)
        self.store.reclaim(self.restarting.reclaimable_revision, 100)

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


def comparable(result):
    """Return a result in a form that does not distinguish lists from tuples."""
    if isinstance(result, StagedResult):
        return (*result[:4], list(map(comparable, result.results)))
    if type(result).__name__ in ("Done", "OutcomeResult"):
        return result
    encode_result(encoded := Answer(), result)
    return encoded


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
