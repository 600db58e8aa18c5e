"""How a shard's feature level is raised, and what that changes."""

import struct
from functools import partial
from hashlib import blake2b

import pytest
from xxhash import xxh64

from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.base.values import MachineState
from ostraka_server.rules.machine import Machine, UnknownEntry
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import compact, delete, entry, numbered, put, puts, register, txn

first_entry = partial(entry, level=Level.FIRST)

HISTORY = (
    first_entry(put(b"a", b"1"), put(b"b", b"2"), wall_ms=1_000),
    b"",
    first_entry(register(7), numbered(put(b"a", b"3"), 7, 1), numbered(put(b"a", b"4"), 7, 1), wall_ms=3_000),
    first_entry(puts((b"c", b"5"), (b"d", b"6")), txn(then=[put(b"e", b"7"), delete(b"d")]), wall_ms=5_000),
    first_entry(delete(b"a", b"c"), compact(3), compact(3), b"\xff", wall_ms=7_000),
    first_entry(numbered(delete(b"c"), 7, 2, 2), numbered(delete(b"c"), 9, 1), wall_ms=9_000),
)
"""A history at level 4 with every kind of command."""

DIGEST = "2562eff45479d393a7bc8208dee9ce31"
"""The digest of `HISTORY`, as computed by the last release that had only level 4."""

RAISE = entry(level=Level.SHARDS)


def after(*payloads: bytes) -> Machine:
    machine = empty()
    for payload in payloads:
        apply(machine, payload)
    return machine


def test_a_history_of_the_first_level_has_the_digest_that_earlier_releases_computed() -> None:
    machine = after(*HISTORY)
    assert (machine.level, machine.revision, machine.digest.hex()) == (4, 9, DIGEST)


def test_entry_of_a_higher_level_raises_the_level_and_changes_nothing_else() -> None:
    machine = after(*HISTORY, RAISE)
    assert (machine.level, machine.revision) == (9, 9)


def test_digest_depends_on_the_slot_at_which_the_level_was_raised() -> None:
    digests = {after(*payloads).digest for payloads in ([RAISE, b"", b""], [b"", RAISE, b""], [b"", b"", b""])}
    assert len(digests) == 3


def test_entry_of_a_lower_level_is_executed_and_does_not_lower_the_level() -> None:
    """A leader may propose several entries before it has applied the one that raises the level."""
    machine = after(RAISE, first_entry(put(b"a")))
    assert (machine.level, machine.revision) == (9, 2)
    assert machine.digest == after(RAISE, entry(put(b"a"), level=9)).digest


@pytest.mark.parametrize("level", [3, 5, 6, 7, 8, HIGHEST + 1])
def test_an_entry_of_a_level_that_no_release_has_is_not_applied(level: int) -> None:
    machine = empty()
    with pytest.raises(UnknownEntry, match=f"feature level {level};"):
        apply(machine, entry(put(b"a"), level=level))
    assert machine.applied_slot == 0


@pytest.mark.parametrize("level", [Level.FIRST, HIGHEST])
def test_the_level_is_in_the_state_that_is_flushed(level: int) -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(level=level))
    flush(machine, base)
    assert base.state == MachineState(1, 1, machine.digest, level)
    assert Machine(base, base.state).level == level


@pytest.mark.parametrize(("level", "no_effects"), [(13, b""), (14, xxh64().digest())], ids=["13", "14"])
def test_the_level_before_an_entry_selects_the_hash_of_the_digest(level, no_effects) -> None:
    before = after(RAISE).digest
    raising = entry(level=level)
    raised = blake2b(before + struct.pack("<QcI", 2, b"L", level), digest_size=16).digest()
    assert after(RAISE, raising).digest == raised
    assert (
        after(RAISE, raising, b"").digest
        == blake2b(raised + struct.pack("<Q", 3) + no_effects, digest_size=16).digest()
    )
