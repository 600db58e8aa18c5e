"""After any number of splits, the shards together match a machine that is never split."""

from copy import deepcopy

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import LeasedPutRequest, PutRequest
from ostraka.v1.lease_pb2 import GrantRequest, RenewRequest, RevokeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, ReleaseRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine import Machine
from tests import audit
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import delete, entry, numbered, put, register
from tests.server.rules.machine.splitting import split_entry
from tests.tiers import scaled

KEYS = [b"a", b"a\0", b"f", b"m", b"m\0", b"z"]
CLIENT, LEASES, OWNERS = 7, [1, 2], [11, 12, 13]
keys, leases = st.sampled_from(KEYS), st.sampled_from(LEASES)
ttls = st.sampled_from([100, 300])


class Split(RuleBasedStateMachine):
    """Applies each command to the shards and to an unsplit machine. The keys also serve as lock names."""

    @initialize()
    def begin(self):
        self.time_ms, self.sequence, self.tokens = 1_000, 0, {}
        self.writes = []
        first = entry(register(CLIENT), level=HIGHEST, group_ms=self.time_ms, wall_ms=1_800_000_000_000)
        self.unsplit = Machine(DictBase(), DictBase().state, group=1)
        base = DictBase()
        self.shards = [(Machine(base, base.state, group=1), base)]
        for machine in (self.unsplit, self.shards[0][0]):
            apply(machine, first)

    def owner(self, key):
        (machine,) = [machine for machine, _ in self.shards if machine.key_range.has(key)]
        return machine

    def perform(self, machines, command):
        """Apply a command to the unsplit machine and to these shards, and compare the results."""
        payload = entry(command, group_ms=self.time_ms)
        (expected,) = apply(self.unsplit, payload)
        for machine in machines:
            (result,) = apply(machine, payload)
            assert type(result) is type(expected), (result, expected)
            assert not isinstance(result, Rejected) or result.reason == expected.reason

    def everywhere(self, command):
        self.perform([machine for machine, _ in self.shards], command)

    @rule(key=keys, sequenced=st.booleans())
    def put(self, key, sequenced):
        command = put(key, b"%d" % self.time_ms)
        if sequenced:
            self.sequence += 1
            command = numbered(command, CLIENT, self.sequence)
            self.writes.append((key, command))
        self.perform([self.owner(key)], command)

    @rule(back=st.integers(0, 5))
    def put_again(self, back):
        """Retry an earlier put. The key's current owner must recognize it as a repeat."""
        for key, command in self.writes[-1 - back :][:1]:
            owner = self.owner(key)
            repeats = owner.repeats
            self.perform([owner], command)
            assert owner.repeats == repeats + 1

    @rule(key=keys)
    def delete(self, key):
        self.perform([self.owner(key)], delete(key))

    @rule(key=keys, lease=leases)
    def put_leased(self, key, lease):
        command = Command(leased_put=LeasedPutRequest(put=PutRequest(key=key), lease=lease))
        self.perform([self.owner(key)], command)

    @rule(lease=leases, ttl_ms=ttls)
    def grant(self, lease, ttl_ms):
        """Grant a lease at every key, so that each shard keeps it in a split, like the unsplit machine."""
        for key in KEYS:
            self.perform([self.owner(key)], Command(grant=GrantRequest(key=key, lease=lease, ttl_ms=ttl_ms)))

    @rule(lease=leases, ttl_ms=ttls)
    def renew(self, lease, ttl_ms):
        self.everywhere(Command(renew=RenewRequest(leases=[lease], ttl_ms=ttl_ms)))

    @rule(lease=leases)
    def revoke(self, lease):
        self.everywhere(Command(revoke=RevokeRequest(lease=lease)))

    @rule(name=keys, number=st.integers(0, 2), ttl_ms=ttls)
    def acquire(self, name, number, ttl_ms):
        command = AcquireRequest(name=name, owner=self.owner_id(name, number), ttl_ms=ttl_ms)
        self.perform([self.owner(name)], Command(acquire=command))

    @rule(name=keys, number=st.integers(0, 2))
    def release(self, name, number):
        self.perform([self.owner(name)], Command(release=ReleaseRequest(name=name, owner=self.owner_id(name, number))))

    def owner_id(self, name, number):
        """Return an owner id that is used only for this lock."""
        return 100 * (1 + KEYS.index(name)) + OWNERS[number]

    @rule(pause_ms=st.sampled_from([50, 150, 400]))
    def wait(self, pause_ms):
        self.time_ms += pause_ms
        for machine in (self.unsplit, *(machine for machine, _ in self.shards)):
            apply(machine, entry(group_ms=self.time_ms))

    @rule(at=keys)
    def split(self, at):
        """Split the shard that owns `at`. This has no effect if `at` is its first key."""
        index = next(index for index, (machine, _) in enumerate(self.shards) if machine.key_range.has(at))
        machine, base = self.shards[index]
        number = 1 + max(each.key_range.group for each, _ in self.shards)
        apply(machine, split_entry(number, at))
        if machine.key_range.was_split_at(machine.applied_slot):
            flush(machine, base)
            own = deepcopy(base)
            self.shards.append((Machine(own, own.state, group=number), own))

    @rule(index=st.integers(0, 5), restarts=st.booleans())
    def flush(self, index, restarts):
        machine, base = self.shards[index % len(self.shards)]
        if machine.unflushed_entries:
            flush(machine, base)
        if restarts:
            restarted = Machine(base, base.state, group=machine.key_range.group)
            self.shards[index % len(self.shards)] = restarted, base

    @invariant()
    def keys_match_the_unsplit_machine(self):
        for key in KEYS:
            owner = self.owner(key)
            row, expected = owner.get(key), self.unsplit.get(key)
            assert (row and (row.value, row.version)) == (expected and (expected.value, expected.version)), key
            assert owner.lessor.leases.attached.get(key) == self.unsplit.lessor.leases.attached.get(key)

    @invariant()
    def locks_match_the_unsplit_machine_and_tokens_increase(self):
        for name in KEYS:
            locks, expected = self.owner(name).lessor.locks, self.unsplit.lessor.locks
            lock, expected_lock = locks.get(name), expected.get(name)
            assert (lock and (lock.holder and lock.holder.owner, list(lock.queue))) == (
                expected_lock and (expected_lock.holder and expected_lock.holder.owner, list(expected_lock.queue))
            )
            if lock and lock.holder:
                before, owner = self.tokens.get(name, (0, 0))
                token = lock.holder.token
                assert token > before or (token, lock.holder.owner) == (before, owner)
                self.tokens[name] = token, lock.holder.owner

    @invariant()
    def no_shard_keeps_state_of_another(self):
        """This holds from the first entry after the split."""
        for machine, _ in self.shards:
            if machine.applied_slot > machine.key_range.split_slot:
                assert all(map(machine.key_range.has, machine.lessor.leases.attached))
                assert all(map(machine.key_range.has, machine.lessor.locks.names))

    def teardown(self):
        for machine, _ in self.shards:
            assert audit.machine_differences(machine) == []


TestSplit = Split.TestCase
TestSplit.settings = settings(max_examples=scaled(60), stateful_step_count=25, deadline=None)
