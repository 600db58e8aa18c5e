"""No step visits all keys of a large lease."""

from random import Random
from unittest.mock import patch

import pytest

from ostraka._protocol.queue_keys import CLAIM, Keys
from ostraka.v1.access_pb2 import WRITE
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.base.levels import Level
from ostraka_server.replica.calls import lease_responses
from ostraka_server.rules.commands.table import LEASE_KEYS
from ostraka_server.rules.machine.key_range import KeyRange
from ostraka_server.rules.machine.lease import leases, lessor
from ostraka_server.rules.machine.lease.leases import Lease, Leases
from ostraka_server.rules.machine.mvcc import deleting
from ostraka_server.services.access.lease_needs import missing_to_end
from ostraka_server.services.access.rights import Grant, Need, Rights
from tests.server.rules.machine.commands import delete
from tests.server.rules.machine.txn.staging import Shard, leased

GRANT = Command(grant={"lease": 1, "ttl_ms": 60_000})


class Compared(bytes):
    """A key that counts how often keys of its type are compared."""

    times = 0

    def __lt__(self, other):
        Compared.times += 1
        return bytes.__lt__(self, other)

    def __ge__(self, other):
        return not self < other

    def __gt__(self, other):
        return self >= other and self != other


def attach(lease, keys):
    for key in keys:
        lease.add_key(Compared(key), 1)
    Compared.times = 0
    return lease


def need_to_end(lease, *prefixes):
    rights = Rights(Grant(WRITE, prefix, prefix + b"\xff") for prefix in prefixes)
    with patch.object(Rights, "allows", autospec=True, side_effect=Rights.allows) as allows:
        return missing_to_end(rights, lease), allows.call_count


def test_the_permission_check_skips_the_keys_that_one_grant_covers():
    lease = attach(Lease(1, 1, 1), (b"%c%d" % (prefix, number) for prefix in b"ace" for number in range(2000)))
    assert need_to_end(lease, b"") == (None, 1)
    need, checks = need_to_end(lease, b"a", b"c", b"e")
    assert need is None and checks < 100
    need, checks = need_to_end(lease, b"a", b"e")
    assert need == Need(WRITE, b"c0", b"c0\0") and checks < 100
    assert Compared.times < 1000


def test_the_permission_check_finds_a_denied_key_at_every_position():
    keys = [b"%02d" % number for number in range(20)]
    for denied in keys:
        rights = Rights([Grant(WRITE, b"", denied), Grant(WRITE, denied + b"\0")])
        need = missing_to_end(rights, attach(Lease(1, 1, 1), keys))
        assert need == Need(WRITE, denied, denied + b"\0")


def test_a_page_of_keys_visits_no_other_keys(monkeypatch):
    monkeypatch.setattr(lease_responses, "KEY_PAGE_KEYS", 2)
    machine, reply = Shard(GRANT).machine, Reply()
    attach(machine.lessor.leases.get(1), (b"%04d" % number for number in range(5000)))
    lease_responses.LEADER_READERS[LEASE_KEYS](reply, Command(lease_keys={"lease": 1, "after": b"3000"}), machine, 0)
    assert reply.leases.leases[0].keys == [b"3001", b"3002"] and reply.leases.more
    assert Compared.times < 50


def test_the_order_follows_every_change_of_the_keys(monkeypatch):
    monkeypatch.setattr(leases, "UNSORTED_KEYS_MAX", 3)
    shard, random = Shard(GRANT), Random(1)
    for _ in range(200):
        key = b"%d" % random.randrange(12)
        shard.apply(random.choice((leased(key, 1), leased(key, 1, b"longer"), delete(key))))
        if random.random() < 0.1:
            shard.restart()
        lease = shard.machine.lessor.leases.get(1)
        assert list(lease.sorted_keys()) == sorted(lease.keys)
        assert (lease.size, lease.units) == (sum(lease.keys.values()), len(lease.keys))


def test_a_flush_encodes_only_the_latest_attachments(monkeypatch):
    monkeypatch.setattr(leases, "UNENCODED_MAX", 10)
    shard = Shard(GRANT)
    for number in range(100):
        shard.apply(leased(b"%d" % number, 1), time_ms=1)
    with patch.object(Leases, "_attachment", autospec=True, side_effect=Leases._attachment) as encoded:
        records = shard.machine.begin_flush().records
    assert sum(name.startswith(leases.KEY_PREFIX) for name in records) == 100 and encoded.call_count <= 11


@pytest.mark.parametrize("has_own_leases", [False, True])
def test_the_leased_keys_of_a_split_are_dropped_in_steps_with_the_same_result(has_own_leases):
    def child():
        puts = (
            leased(b"%02d" % n, n + 2, ttl_ms=900) if has_own_leases else leased(b"%02d" % n, 1) for n in range(100)
        )
        return Shard(GRANT, *puts).split(b"70").machine

    machine, reference, more = child(), child(), True
    slot = machine.applied_slot + 1
    with (
        patch.object(deleting, "STEP_KEYS", 8),
        patch.object(KeyRange, "has", autospec=True, side_effect=KeyRange.has) as examined,
        patch.object(Leases, "_attachment", autospec=True, side_effect=Leases._attachment) as encoded,
    ):
        while more:
            before = examined.call_count + encoded.call_count, len(machine.lessor.leases.attached)
            more = machine.advance(slot, b"")
            assert examined.call_count + encoded.call_count - before[0] <= 10
            assert before[1] - len(machine.lessor.leases.attached) <= 5
        assert encoded.call_count == 70
    assert machine.apply(slot, b"") == reference.apply(slot, b"")
    assert machine.begin_flush() == reference.begin_flush() and len(machine.lessor.leases.attached) == 30


def test_a_flush_does_not_have_to_encode_all_renewed_leases(monkeypatch):
    monkeypatch.setattr(leases, "UNENCODED_LEASES_MAX", 4)
    shard = Shard(*(Command(grant={"lease": lease, "ttl_ms": 60_000}) for lease in range(1, 31)))
    shard.restart()
    for lease in range(1, 31):
        shard.apply(Command(renew={"leases": [lease]}), time_ms=1000)
        assert len(shard.machine.lessor.leases._touched) <= 5

    shard.restart()
    assert [each.deadline_ms for each in shard.machine.lessor.leases.after(0)] == [61_000] * 30


def grants(ids, ttl_ms):
    return [Command(grant={"lease": lease, "ttl_ms": ttl_ms}) for lease in ids]


@pytest.mark.parametrize(("level", "ended"), [(Level.RELEASE_0_4, [20] * 4), (Level.MANY_LEASES, [20, 8, 2, 2 + 5])])
def test_during_a_mass_expiry_an_entry_with_commands_ends_few_more_leases_than_it_adds(monkeypatch, level, ended):
    monkeypatch.setattr(lessor, "ENDED_MAX", 20)
    monkeypatch.setattr(lessor, "ENDED_ALONE_MAX", 8)
    monkeypatch.setattr(lessor, "ENDED_BEFORE_COMMANDS_MAX", 2)
    shard = Shard(*grants(range(1, 101), 100), level=level)
    for commands, expected in zip(
        ([delete(b"k")], [], [delete(b"k")], grants(range(200, 205), 100)), ended, strict=True
    ):
        before = shard.machine.lessor.expired
        shard.apply(*commands, time_ms=100)
        assert shard.machine.lessor.expired - before == expected


def test_the_leases_that_expire_before_and_after_the_commands_fit_in_one_delete_together(monkeypatch):
    puts = [leased(b"%d-%d" % (lease, number), lease) for lease in (1, 2, 3) for number in range(4)]
    shard = Shard(*grants([1, 2, 3], 100), *puts, level=Level.MANY_LEASES)
    monkeypatch.setattr(lessor, "DELETE_KEYS_MAX", 5)

    shard.apply(*grants([11, 12], 60_000), time_ms=100)
    assert shard.machine.lessor.expired == 1


@pytest.mark.parametrize(("level", "holder"), [(Level.RELEASE_0_4, 500), (Level.MANY_LEASES, 501)])
def test_the_lock_of_a_crashed_holder_does_not_wait_for_a_mass_expiry(monkeypatch, level, holder):
    monkeypatch.setattr(lessor, "ENDED_MAX", 8)
    monkeypatch.setattr(lessor, "ENDED_ALONE_MAX", 8)
    owners = ((b"crashed", 500, 200), (b"crashed", 501, 200), (b"alive", 502, 201), (b"alive", 503, 200))
    acquires = [Command(acquire={"name": name, "owner": owner, "ttl_ms": ttl_ms}) for name, owner, ttl_ms in owners]
    shard = Shard(*grants(range(1, 101), 100), *acquires, level=level)
    shard.apply(time_ms=100)
    shard.restart()

    shard.apply(time_ms=200)
    locks = shard.machine.lessor.locks
    assert (locks.get(b"crashed").holder.owner, locks.get(b"alive").holder.owner) == (holder, 502)
    assert shard.machine.lessor.expired == 8


HOLDERS = {
    "semaphore": [Command(acquire={"name": b"~", "owner": 500, "ttl_ms": 200})],
    "job": [Command(leased_put={"put": {"key": Keys("q").job(1) + CLAIM}, "lease": 500, "ttl_ms": 200})],
    "etcd": [*grants([500], 200), leased(b"other", 500), leased(b"lock/1f4", 500)],
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("level", [Level.MANY_LEASES, Level.HOLDERS_EXPIRE_FIRST])
@pytest.mark.parametrize("kind", HOLDERS)
def test_no_dead_holder_waits_for_a_mass_expiry(monkeypatch, kind, level, restarts):
    monkeypatch.setattr(lessor, "ENDED_MAX", 1)
    monkeypatch.setattr(lessor, "ENDED_ALONE_MAX", 1)
    contended = [Command(acquire={"name": b"alive", "owner": owner, "ttl_ms": 9000}) for owner in (600, 601)]
    shard = Shard(*grants(range(1, 11), 100), *contended, *HOLDERS[kind], level=level)
    shard.apply(time_ms=100)
    if restarts:
        shard.restart()

    shard.apply(time_ms=200)
    assert shard.machine.lessor.leases.is_free(500) == (level >= Level.HOLDERS_EXPIRE_FIRST)


def test_the_next_expired_holder_depends_only_on_the_current_leases():
    random = Random(1)
    table = Leases(lambda lease: False, {})
    for time_ms in range(1, 1500):
        table.advance(time_ms)
        number = random.randint(1, 12)
        lease = table.find(number) or table.grant(number, random.randint(1, 60), random.choice([b"", b"", b"lock"]))
        key = b"%d/%x" % (random.randrange(2), random.choice([number, 1]))
        match random.randrange(6):
            case 0:
                table.end(lease)
            case 1:
                table.renew(lease, random.randint(1, 60))
            case 2:
                table.detach([key])
            case 3:
                table.share(number, 2, had_lock=True)
            case _:
                table.attach(key, lease, 1)

        expired = [each for each in table.after(0) if each.deadline_ms <= time_ms]
        holders = [each for each in expired if each.lock or any(key[2:] == b"%x" % each.id for key in each.keys)]
        assert table.due_holder() is min(holders, key=lambda each: each.deadline_ms, default=None)


@pytest.mark.deep
def test_no_change_examines_the_whole_expiry_heap_and_its_order_survives(monkeypatch):
    monkeypatch.setattr(leases, "STALE_MAX", 0)
    random, table = Random(1), Leases(lambda lease: False, {})
    held = [table.grant(lease, 1_000_000) for lease in range(1, 501)]
    with patch.object(Leases, "_is_valid", autospec=True, side_effect=Leases._is_valid) as is_valid:
        for lease in random.choices(held, k=2000):
            is_valid.reset_mock()
            table.renew(lease, lease.ttl_ms - random.randint(1, 1000))
            assert is_valid.call_count <= 2 * leases.SWEPT_MAX
            assert len(table._heap) + len(table._old_heap) < 3 * len(held)

    table.advance(1_000_000)
    for lease in sorted(held, key=lambda each: (each.deadline_ms, each.id)):
        assert table.due() is lease
        table.end(lease)
    assert table.next_deadline_ms is None


def test_skipping_renewed_deadlines_takes_bounded_steps_and_keeps_the_order_of_expiry(monkeypatch):
    monkeypatch.setattr(leases, "SKIPPED_MAX", 3)
    table = Leases(lambda lease: False, {})
    held = [table.grant(lease, 1000 + lease) for lease in range(1, 7)]
    table.advance(500)
    for lease in held[:4]:
        table.renew(lease)

    table.skip_renewed()
    assert table.next_deadline_ms == 1004
    table.skip_renewed()
    assert table.next_deadline_ms == held[4].deadline_ms

    table.advance(2000)
    for lease in (*held[4:], *held[:4]):
        assert table.due() is lease
        table.end(lease)
