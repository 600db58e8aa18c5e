"""A shard on a real store, and a model that derives the changes of each write from the request alone."""

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import EMPTY_STATE, Row
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store
from ostraka_server.replica.disk.store.layout import Thresholds
from ostraka_server.rules.machine import ChangeQuery, Machine, RowCache, ScanBudget
from ostraka_server.rules.machine.mvcc import change_scan
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.rules.machine.bases import apply
from tests.server.rules.machine.commands import delete, put, puts, txn
from tests.server.rules.machine.txn.staging import GROUP, LEADER, attempt, leased, resolve, stage

TTL_MS = 1000
ALWAYS, NEVER = 1 << 40, -1


class Replica:
    """A state machine whose flushes, reclamation and restarts the test controls."""

    def __init__(self, *, level=HIGHEST, cache_bytes=1 << 20, factory=None, now=float):
        self._now = now
        self.level, self.log, self._cache_bytes = level, [], cache_bytes
        self.store = Store.open(factory or MemoryFactory(), Owner("c", "n1", GROUP))
        self.restart()

    def restart(self):
        """Lose the memory, and replay the entries that the store lacks."""
        state = self.store.state() or EMPTY_STATE
        self.machine = Machine(self.store, state, group=GROUP, cache=RowCache(self._cache_bytes), now=self._now)
        self._delta = None
        for payload in self.log[state.applied_slot :]:
            apply(self.machine, payload)

    def apply(self, *commands, time_ms=0):
        data = [command.SerializeToString() for command in commands]
        entry = Entry(format=self.level, round=1, proposer=LEADER, commands=data, group_ms=time_ms)
        self.log.append(entry.SerializeToString())
        return apply(self.machine, self.log[-1])

    def put_all(self, keys, value=b""):
        """Put the keys in order, with one revision for each."""
        for first in range(0, len(keys), 500):
            self.apply(puts(*((key, value) for key in keys[first : first + 500])))

    def flush_step(self):
        """Begin a flush, write it or end it, whichever comes next."""
        if self._delta is None:
            self._delta = self.machine.begin_flush()
        elif self.store.state() != self._delta.state:
            self.store.write(self._delta)
        else:
            self.machine.end_flush()
            self._delta = None

    def flush(self):
        while self.machine.unflushed_entries:
            self.flush_step()

    def reclaim(self, blocks_max=1000):
        self.store.garbage.reclaim(self.machine.reclaimable_revision, blocks_max)
        self.store.garbage.sweep(self.machine.reclaimable_revision, b"", b"", blocks_max)

    def changes(self, after, start=b"\0", end=None, *, bytes_max=1 << 20):
        """Return all changes after a revision, with their previous rows."""
        assert self.machine.check_changes(after) is None
        return all_changes(self.machine, ChangeQuery(start, end, after, self.machine.revision, prev=True), bytes_max)


def large_replica(level=HIGHEST, now=float):
    """Return a replica whose store has the thresholds of a real one, with which it loads many keys quickly."""
    factory = MemoryFactory()
    factory.thresholds = Thresholds()
    return Replica(level=level, factory=factory, now=now)


def allow_by_key(monkeypatch, rows):
    """Set the work after which a scan continues by revision."""
    monkeypatch.setattr(change_scan, "BY_KEY_ROWS_MIN", rows)
    monkeypatch.setattr(change_scan, "BY_KEY_ROWS_MAX", rows)


def numbered(count):
    return [b"%06d" % number for number in range(count)]


def all_changes(machine, query, bytes_max):
    """Return the changes of all pages of a query."""
    found = []
    while query.after < query.through:
        scan = machine.scan_changes(query, bytes_max)
        while (page := scan.advance(ScanBudget(100))) is None:
            pass
        found += page.changes
        query = query._replace(after=page.through, from_key=page.next_key)
    return found


class Workload:
    """Applies random writes to a replica, and records in `changes` what they must have changed."""

    def __init__(self, random, replica, keys):
        self.changes, self.revision = [], 1
        self._random, self._replica, self._keys = random, replica, keys
        self._rows, self._deadlines, self._time_ms = {}, {}, 1

    def write(self):
        """Apply one write, and compare `Machine.last_changes` with the model."""
        before = len(self.changes)
        kinds = self._put, self._put, self._puts, self._delete, self._transact, self._resolve, self._grant, self._end
        self._random.choice(kinds)()
        assert self._replica.machine.revision == self.revision
        assert self._replica.machine.last_changes() == self.changes[before:]

    def _record(self, writes):
        """Record one revision. `writes` maps each key to its value and lease, or to None for a delete."""
        writes = {key: write for key, write in writes.items() if write or key in self._rows}
        self.revision += bool(writes)
        for key, write in sorted(writes.items()):
            row, old = None, self._rows.pop(key, None)
            if write:
                created, version = (old.create_revision, old.version + 1) if old else (self.revision, 1)
                row = self._rows[key] = Row(key, write[0], created, self.revision, version, write[1])
            self.changes.append((self.revision, key, row, old and (*old, self.revision)))

    def _value(self):
        return self._random.randbytes(self._random.choice((0, 3, 3, 400)))

    def _draw(self, count, *, deletes=0.3):
        random = self._random
        return {
            key: None if random.random() < deletes else (self._value(), random.choice([0, *self._deadlines]))
            for key in random.sample(self._keys, count)
        }

    def _put(self):
        self._record(writes := self._draw(1, deletes=0))
        self._replica.apply(*commands_of(writes))

    def _puts(self):
        rows = [(key, self._value()) for key in self._random.choices(self._keys, k=5)]
        for key, value in rows:
            self._record({key: (value, 0)})
        self._replica.apply(puts(*rows))

    def _delete(self):
        start, end = sorted(self._random.sample(self._keys, 2))
        self._record({key: None for key in self._keys if start <= key < end})
        self._replica.apply(delete(start, end))

    def _transact(self):
        self._record(writes := self._draw(6))
        command = txn()
        command.txn.then.extend(stage(*commands_of(writes)).stage.part.operations)
        self._replica.apply(command)

    def _resolve(self):
        """Stage a part of a cross-shard transaction, which uses a revision without a change, and then resolve it."""
        writes, name = self._draw(1, deletes=0), attempt(len(self._replica.log) + 1)
        writes = self._draw(3) | writes
        (staged,) = self._replica.apply(stage(*commands_of(writes), of=name))
        assert self._replica.machine.last_changes() == []
        self.revision += 1
        is_committed = self._random.random() < 0.7
        self._record(writes if is_committed else {})
        self._replica.apply(resolve(*[staged] * is_committed, of=name))

    def _grant(self):
        self._advance(self._time_ms + 1)
        lease = self._random.getrandbits(64)
        self._deadlines[lease] = self._time_ms + TTL_MS
        self._replica.apply(grant(lease), time_ms=self._time_ms)

    def _end(self):
        """Revoke a lease, or let time pass so that leases expire."""
        if self._deadlines and self._random.random() < 0.3:
            self._end_lease(lease := self._random.choice(list(self._deadlines)))
            self._replica.apply(Command(revoke={"key": b"a", "lease": lease}))
        else:
            self._advance(self._time_ms + 400)
            self._replica.apply(time_ms=self._time_ms)

    def _advance(self, time_ms):
        self._time_ms = time_ms
        for lease in [lease for lease, deadline_ms in self._deadlines.items() if deadline_ms <= time_ms]:
            self._end_lease(lease)

    def _end_lease(self, lease):
        del self._deadlines[lease]
        self._record({key: None for key, row in self._rows.items() if row.lease == lease})


def grant(lease):
    return Command(grant={"key": b"a", "lease": lease, "ttl_ms": TTL_MS})


def commands_of(writes):
    return [
        delete(key) if write is None else leased(key, write[1], write[0]) if write[1] else put(key, write[0])
        for key, write in writes.items()
    ]
