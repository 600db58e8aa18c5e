"""After a split, the applier pauses until that state is flushed, and the store keeps it until it is copied."""

import asyncio

import pytest

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.rules.machine import Machine
from tests.rigs.clocks import virtual_time
from tests.rigs.node.disk import InlineRunner, failing_runner
from tests.server.replica.shard.script import new_group
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import entry, put
from tests.server.rules.machine.splitting import split_entry

SPLIT = 3
LOG = [put(b"a"), put(b"z"), None, put(b"a", b"2"), None, put(b"a", b"3")]
"""The command of each slot. None stands for a split."""
LAST = len(LOG)


def entries(first=1, last=LAST):
    payloads = [
        split_entry(group=10 + slot, at=b"%c" % (ord("p") - slot)) if command is None else entry(command)
        for slot, command in enumerate(LOG, 1)
    ]
    return [Entry(slot, Ballot(1, 1, 1), payloads[slot - 1]) for slot in range(first, last + 1)]


class SplitGroup:
    """A group that has received the whole log, and its flusher."""

    def __init__(self, clock, runner=None):
        self.base = DictBase()
        self.group = new_group(base=self.base)
        self.applier = self.group.applier
        self.flusher = Flusher(self.applier, self.base, runner or InlineRunner(), clock, 1.0, 100)
        self.applier.apply(entries())

    @property
    def applied(self):
        """The applied slots of the machine and of the store."""
        return self.applier.machine.applied_slot, self.base.state.applied_slot


@virtual_time
async def test_nothing_is_applied_after_a_split_until_its_state_is_flushed(clock):
    rig = SplitGroup(clock)
    rig.applier.resume()
    rig.applier.apply(entries(4))
    assert (rig.applier.is_paused_at_split, rig.applied, rig.group._host.splits) == (True, (SPLIT, 0), 1)
    assert rig.applier.lags, "the leader must propose nothing meanwhile"


@virtual_time
async def test_store_stays_at_the_split_while_the_machine_continues(clock):
    rig = SplitGroup(clock)
    async with rig.flusher.frozen_at_split() as is_frozen:
        assert is_frozen
        assert rig.applied == (5, SPLIT), "the next split pauses the applier again"
        assert rig.base.rows[b"a"].value == b""
    assert rig.applied == (5, SPLIT)
    async with rig.flusher.frozen_at_split():
        assert rig.applied == (6, 5)
    await rig.flusher.flush()
    assert rig.applied == (6, 6)


@virtual_time
async def test_interrupted_flush_is_completed_before_the_store_is_frozen(clock):
    """A cancelled flush has left its delta unwritten."""
    rig = SplitGroup(clock)
    rig.flusher._delta = rig.applier.machine.begin_flush()
    async with rig.flusher.frozen_at_split() as is_frozen:
        assert is_frozen and rig.applied == (5, SPLIT)


@virtual_time
async def test_a_flush_waits_until_the_state_is_copied(clock):
    rig = SplitGroup(clock)
    async with rig.flusher.frozen_at_split():
        flushing = asyncio.create_task(rig.flusher.flush())
        await clock.sleep(5.0)
        assert rig.applied == (5, SPLIT)
    await flushing
    assert rig.applied == (5, 5)


@virtual_time
async def test_shutdown_during_the_copy_keeps_the_state_for_the_next_process(clock):
    """A node flushes once more when it stops, which must not overwrite the child's initial state."""
    rig = SplitGroup(clock)
    with pytest.raises(asyncio.CancelledError):
        async with rig.flusher.frozen_at_split():
            raise asyncio.CancelledError
    await rig.flusher.flush()
    assert rig.applied == (5, SPLIT)


@virtual_time
async def test_damage_during_the_flush_is_reported(clock):
    rig = SplitGroup(clock)

    def write(delta):
        raise DamagedStore("group 1", "a page is not what it was")

    rig.base.write = write
    async with rig.flusher.frozen_at_split() as is_frozen:
        assert not is_frozen and not rig.group.has_state


@virtual_time
async def test_disk_failure_during_the_flush_is_raised(clock):
    rig = SplitGroup(clock, failing_runner(1))
    with pytest.raises(OSError, match="input/output"):
        async with rig.flusher.frozen_at_split():
            raise AssertionError("there is nothing to copy")


def test_snapshot_taken_right_after_a_split_does_not_pause_the_applier():
    """The snapshot was installed only after the child had its own store (`hosting/DESIGN.md`)."""
    base = DictBase()
    machine = Machine(base, base.state)
    for each in entries(last=SPLIT):
        apply(machine, each.payload)
    flush(machine, base)
    applier = new_group().applier
    applier.apply(entries())
    assert applier.is_paused_at_split
    applier.replace_machine(Machine(base, base.state))
    assert not applier.is_paused_at_split
    applier.apply(entries(SPLIT + 1))
    assert applier.machine.applied_slot == 5, "entries are applied up to the next split"
