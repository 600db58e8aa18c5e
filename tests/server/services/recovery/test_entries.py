"""The entries that a recovery forces, and their effect on consensus and the state machine."""

from ostraka.v1.recovery_pb2 import KnownShard, LogPage, RecoveryPlan
from ostraka_server.base.levels import Level
from ostraka_server.base.values import EMPTY_STATE, Entry, MachineState
from ostraka_server.routing.gateway.routing import LAYOUT_KEY
from ostraka_server.rules.epochs import Configuration, encode_seal
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.paxos import Durable
from ostraka_server.rules.paxos.messages import Accept, Decided, Nack, Progress
from ostraka_server.services.recovery.entries import ForcedEntries
from ostraka_server.wire import entry_pb2
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import entry, numbered, put, txn
from tests.server.rules.machine.splitting import split_entry
from tests.server.rules.paxos.epoch_replicas import FIRST, OLD, sent, start

PLAN = RecoveryPlan(epoch=1001, revision=5000)
ALONE = {1: "n1"}
ENTRIES = ForcedEntries(PLAN, 1, ALONE, wall_ms=60_000)


def write(key: bytes, value: bytes = b"") -> bytes:
    return entry(put(key, value), level=Level.MEMBERSHIP, wall_ms=1000)


def page(decided: int, *entries: tuple[int, int, bytes]) -> LogPage:
    listed = [{"slot": slot, "epoch": 1, "round": round_, "payload": payload} for slot, round_, payload in entries]
    return LogPage(decided_slot=decided, entries=listed)


def machine_after(payloads: list[bytes], base: DictBase | None = None) -> Machine:
    machine = Machine(base or DictBase(), EMPTY_STATE)
    for payload in payloads:
        apply(machine, payload)
    return machine


def state_of(machine: Machine) -> MachineState:
    return MachineState(machine.applied_slot, machine.revision, machine.digest, machine.level)


def test_the_highest_ballot_wins_and_only_decided_entries_keep_their_revisions() -> None:
    pages = [
        page(1, (1, 1, write(b"a")), (2, 3, write(b"b", b"new"))),
        page(0, (2, 2, write(b"b")), (4, 2, write(b"c"))),
    ]
    machine = machine_after(ENTRIES.adopted(pages, 1, 5, is_own_log=True))
    rows = [(row.value, row.mod_revision) for row in map(machine.get, (b"a", b"b", b"c"))]
    assert (rows, machine.applied_slot) == ([(b"", 2), (b"new", 5001), (b"", 5002)], 5)


def test_adopted_entries_change_neither_the_voters_nor_the_layout() -> None:
    pages = [page(2, (1, 1, split_entry(2, b"m")), (2, 1, encode_seal(1, {7: "n7"}) + write(b"z")))]
    machine = machine_after(ENTRIES.adopted(pages, 1, 2, is_own_log=True))
    assert (machine.configuration, machine.key_range.children, machine.get(b"z").mod_revision) == (None, (), 5001)
    published = page(1, (1, 1, entry(txn(then=[put(LAYOUT_KEY)]), put(b"other"))))
    (payload,) = ForcedEntries(PLAN, 0, ALONE, 0).adopted([published], 1, 1, is_own_log=True)
    assert entry_pb2.Entry.FromString(payload).commands == [put(b"other").SerializeToString()]


def test_a_write_is_kept_once_if_its_session_may_be_lost_but_only_until_the_seal() -> None:
    early, late, after = (entry(numbered(put(b"key"), client, 7), level=Level.MEMBERSHIP) for client in (1, 2, 3))
    payloads = ENTRIES.adopted([page(0, (1, 1, early), (3, 1, late), (4, 1, late))], 1, 4, is_own_log=True)
    machine = machine_after(payloads[:2], base := DictBase())
    flush(machine, base)
    machine = Machine(base, state_of(machine))
    for payload in (*payloads[2:], ENTRIES.seal(), after):
        apply(machine, payload)
    assert [machine.has_result(client, 7) for client in (1, 2, 3)] == [False, True, False]
    assert machine.get(b"key").version == 1


def test_the_gap_and_the_forced_seal_survive_a_restart_and_pass_to_a_child() -> None:
    base = DictBase()
    surviving = ENTRIES.split(KnownShard(shard=3, start=b"t", revision=7), creates_child=False)
    created = ENTRIES.split(KnownShard(shard=2, start=b"m", revision=6), creates_child=True)
    parent = machine_after([write(b"n"), surviving, created], base)
    flush(parent, base)
    child, parent = (Machine(base, state_of(parent), group=group) for group in (2, 1))
    assert [(each.group, each.revision, each.configuration.voters) for each in parent.key_range.children] == [
        (3, 7, {}),
        (2, 6, ALONE),
    ]
    assert (child.configuration, child.key_range.range) == (Configuration(1002, ALONE, 3), (b"m", b"t"))
    apply(parent, ENTRIES.seal())
    flush(parent, base)
    parent = Machine(base, state_of(parent))
    assert (parent.configuration, parent.forced_slot) == (Configuration(1002, ALONE, 4), 4)
    for machine in (parent, child):
        assert [machine.check_changes(revision) is None for revision in (2, 3, 4998, 4999)] == [
            True,
            False,
            False,
            True,
        ]
        assert [machine.revision_at(unix_ms) for unix_ms in (1999, 2000, 59_999, 60_000)] == [2, 3, 3, 5000]


def test_a_frozen_replica_accepts_and_learns_nothing_and_never_campaigns() -> None:
    replica = start(FIRST, Durable(OLD))
    replica.freeze(PLAN.epoch, 0.0)
    restarted = start(FIRST, Durable(replica.ready().promise))
    decided = (Entry(1, OLD, write(b"a")),)
    for each in (replica, restarted):
        each.step(2, Accept(OLD, decided, 0), 0.0)
        assert [send.message for send in sent(each)] == [Nack(OLD, each.ballot)]
        each.step(2, Progress(each.ballot, 1, ()), 0.0)
        each.tick(100.0)
        each.step(2, Decided(each.ballot, 1, decided, 1), 100.0)
        assert (each.is_frozen, each.last_slot, each.role) == (True, 0, "follower")


def test_the_forced_seal_lets_the_survivor_campaign_alone() -> None:
    replica = start(FIRST, Durable(OLD, entries=(Entry(1, OLD, write(b"a")),)))
    replica.freeze(PLAN.epoch, 0.0)
    replica.force([ENTRIES.empty(), ENTRIES.seal()])
    machine = machine_after([each.payload for each in replica.ready().decided])
    assert replica.is_sealed
    replica.configure(machine.configuration, 0.0)
    replica.freeze(PLAN.epoch, 0.0)  # A restarted node repeats this step.
    replica.tick(0.0)
    assert (replica.epoch, replica.is_frozen, replica.role, replica.quorum) == (1002, False, "candidate", 1)
