"""A division of the leases ahead of a split gives the same two shards as loading and dropping them."""

from random import Random
from unittest.mock import patch

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.rules.machine.lease.leases import Lease
from ostraka_server.rules.machine.lease.split_cleanup import SplitCleanup
from ostraka_server.wire.entry_pb2 import Entry
from tests import audit
from tests.server.rules.machine.bases import apply
from tests.server.rules.machine.commands import entry
from tests.server.rules.machine.lease.shards import Shard
from tests.server.rules.machine.random_requests import KEYS, Requests, comparable
from tests.server.rules.machine.txn.staging import leased
from tests.tiers import quick_and_deep


def apply_random(random, plain, dividing, level):
    requests = Requests(random, plain.machine)
    commands = requests.some(requests.command)
    if random.random() < 0.5:
        commands.append(Command(update={"key": requests.key(), "value": b"x", "expiry": "SET", "ttl_ms": 300}))
    time_ms = plain.machine.lessor.leases.time_ms + random.choice([1, 1, 10, 50])
    payload = Entry(format=level, proposer=7, round=1, wall_ms=1_800_000_000_000, group_ms=time_ms)
    payload.commands.extend(each.SerializeToString() for each in commands)

    expected, results = (apply(each.machine, payload.SerializeToString()) for each in (plain, dividing))
    assert list(map(comparable, results)) == list(map(comparable, expected))
    assert dividing.machine.digest == plain.machine.digest


def assert_same_records(plain, dividing):
    plain.flush()
    dividing.flush()
    assert dividing.base.all_records == plain.base.all_records


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep(range(25), range(25, 300)))
def test_a_division_changes_no_result_and_no_record(seed):
    random, plain, dividing = Random(seed), Shard(), Shard()
    level, at = random.choice([Level.UPDATES, HIGHEST, HIGHEST]), random.choice(KEYS[2:-1])
    begins_at = random.randrange(50)
    for number in range(40):
        apply_random(random, plain, dividing, level)
        if number >= begins_at:
            division = dividing.machine.lessor.division_at(at if random.random() < 0.95 else KEYS[1])
            division.step(random.choice([1, 2, 100]))
            if random.random() < 0.5:
                division.collect_changes()
        if random.random() < 0.2:
            dividing.flush()

    children = plain.split(at, divides=False), dividing.split(at, divides=True)
    assert_same_records(plain, dividing)  # A restart at the split needs the leases of both shards.
    for pair in ((plain, dividing), children):
        for _ in range(15):
            apply_random(random, *pair, level)
            if random.random() < 0.5:
                assert_same_records(*pair)
        assert_same_records(*pair)
        assert audit.machine_differences(pair[1].machine) == []


def test_a_prepared_split_visits_only_the_leases_that_both_halves_need():
    shard = Shard()
    puts = [leased(b"%c%d" % (b"az"[number % 2], number), number, ttl_ms=1000) for number in range(1, 101)]
    grants = [Command(grant={"key": b"a", "lease": lease, "ttl_ms": 1000}) for lease in (998, 999)]
    apply(shard.machine, entry(*puts, *grants, leased(b"z", 999), level=HIGHEST))
    assert not shard.machine.lessor.division_at(b"m").step(1000)

    with (
        patch.object(SplitCleanup, "_mark_for_split", autospec=True) as marked,
        patch.object(Lease, "copy", autospec=True) as copied,
    ):
        shards = shard, shard.split(b"m", divides=True)
        for each in shards:
            apply(each.machine, entry(level=HIGHEST))
    assert [call.args[1].id for call in marked.call_args_list] == [999, 999]
    assert not copied.called
    assert [len(each.machine.lessor.leases) for each in shards] == [52, 51]


def test_a_lease_whose_place_in_the_heap_has_changed_still_expires_after_the_split():
    shard = Shard()
    apply(shard.machine, entry(leased(b"a", 1, ttl_ms=100), group_ms=1000, level=HIGHEST))
    apply(shard.machine, entry(Command(renew={"key": b"a", "leases": [1]}), group_ms=1050))
    shard.flush()
    shard.machine.lessor.division_at(b"m").step(10)
    apply(shard.machine, entry(group_ms=1120))

    shard.split(b"m", divides=True)
    apply(shard.machine, entry(group_ms=1150))
    assert shard.machine.get(b"a") is None
