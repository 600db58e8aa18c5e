"""The meters of quotas equal the size of the stored keys and values, whatever happens while they measure."""

from itertools import product
from random import Random

import pytest

from ostraka_server.base.levels import Level
from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import MemoryFactory, Store
from ostraka_server.rules.commands.bounds import PrefixMap
from ostraka_server.rules.machine import Machine, usage
from ostraka_server.rules.machine.mvcc import deleting
from ostraka_server.wire.entry_pb2 import Entry
from ostraka_server.wire.quota_pb2 import Meter, Metering, Meters
from tests.server.replica.disk.store.filled_stores import OWNER
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import delete, entry, put, puts, txn
from tests.server.rules.machine.splitting import split_shard

KEYS = [bytes(key) for length in (1, 2, 3) for key in product(b"\0ab\xff", repeat=length)]
PREFIXES = [b"", b"a", b"ab", b"aba", b"b\xff", b"\xff", b"\0", b"none"]
MEASURE = Entry(format=Level.QUOTAS, metering=Metering()).SerializeToString()


def listing(*prefixes: bytes, revision: int = 1, recoveries: int = 0) -> bytes:
    meters = Meters(recoveries=recoveries, revision=revision, meters=[Meter(prefix=each) for each in prefixes])
    return Entry(format=Level.QUOTAS, metering=Metering(meters=meters)).SerializeToString()


def write_at_random(machine: Machine, random: Random) -> None:
    start, end = machine.key_range.range
    own = [key for key in KEYS if start <= key and (not end or key < end)]
    first, last = sorted(random.sample(own, 2))
    commands = [
        puts(*((key, bytes(random.randrange(2000))) for key in random.choices(own, k=12))),
        delete(first),
        delete(first, last),
        txn(then=[put(last, b"value"), delete(first)]),
    ]
    apply(machine, entry(*random.choices(commands, (6, 2, 1, 2), k=3), level=Level.QUOTAS))


def assert_exact(*shards: Machine) -> None:
    rows = []
    for machine in shards:
        while any(each.next_key is not None for each in machine.usage.meters):
            apply(machine, MEASURE)
        with machine.rows.scan(machine.key_range.start, machine.key_range.end or None, values=True) as found:
            rows += found
    for prefix in PREFIXES:
        counted = sum(each.size_bytes for machine in shards for each in machine.usage.meters if each.prefix == prefix)
        assert counted == sum(len(row.key) + len(row.value) for row in rows if row.key.startswith(prefix)), prefix


@pytest.fixture(autouse=True)
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "STEP_KEYS", 5)
    monkeypatch.setattr(deleting, "STEP_KEYS", 3)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(2))
def test_replicas_count_alike_although_one_flushes_and_restarts(seed: int) -> None:
    store = Store.open(MemoryFactory(), OWNER)
    stored, unflushed, random = Machine(store, EMPTY_STATE), empty(), Random(seed)
    for step in range(50):
        for machine in stored, unflushed:
            write_at_random(machine, Random(f"{seed} {step}"))
            apply(machine, listing(*PREFIXES) if step == 5 else MEASURE)
        assert stored.usage.meters == unflushed.usage.meters
        if random.random() < 0.5:
            flush(stored, store)
            stored = Machine(store, store.state())
    assert_exact(stored)
    store.close()


@pytest.mark.deep
@pytest.mark.parametrize("steps_before", [0, 3, 12, 60])
def test_the_sum_over_both_shards_is_exact_after_a_split(steps_before: int) -> None:
    base, random = DictBase(), Random(steps_before)
    parent = Machine(base, EMPTY_STATE)
    apply(parent, entry(puts(*((key, b"value") for key in KEYS)), level=Level.QUOTAS))
    apply(parent, listing(*PREFIXES))
    for _ in range(steps_before):
        apply(parent, MEASURE)
    split_shard(parent, 2, b"ab\0")
    flush(parent, base)
    child = Machine(base, base.state, group=2)
    for machine in [parent, child] * 10:
        write_at_random(machine, random)
    assert_exact(parent, child)


def test_an_outdated_list_is_ignored_and_a_recovery_measures_again() -> None:
    machine = empty()
    for payload in entry(put(b"a", b"12")), listing(b"a", revision=7), MEASURE, listing(revision=6):
        apply(machine, payload)
    assert machine.usage.meters == (usage.Meter(b"a", 0, 3, None),)
    apply(machine, listing(b"a", revision=5, recoveries=1))
    assert machine.usage.meters == (usage.Meter(b"a", 0, 0, b""),)


def test_a_prefix_map_finds_all_prefixes_of_a_key() -> None:
    random = Random(0)
    for _ in range(50):
        prefixes = sorted(random.sample([b"", *KEYS], 12), key=len, reverse=True)
        found = PrefixMap((each, each) for each in prefixes)
        assert all(list(found.covering(key)) == [*filter(key.startswith, prefixes)] for key in KEYS)
