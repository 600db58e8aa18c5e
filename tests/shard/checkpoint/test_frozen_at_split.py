"""Behind a split: the applier stands until the state is set apart, and the store keeps it until it is copied."""

from __future__ import annotations

import asyncio

import pytest

from ostraka_server.disk.store import DamagedStore
from ostraka_server.machine import Machine
from ostraka_server.shard.checkpoint.flusher import Flusher
from ostraka_server.values import Ballot, Entry
from tests.client.virtual_time import virtual_time
from tests.machine.bases import DictBase, apply, flush
from tests.machine.commands import entry, put
from tests.machine.splitting import split_entry
from tests.shard.receiving import FailingRunner, InlineRunner
from tests.shard.script import new_group

SPLIT = 3
LOG = [put(b"a"), put(b"z"), None, put(b"a", b"2"), None, put(b"a", b"3")]
"""Commands by slot; None stands for a split."""
LAST = len(LOG)


def entries(first=1, last=LAST):
    payloads = [
        split_entry(group=10 + slot, at=b"%c" % (ord("p") - slot)) if command is None else entry(command)
        for slot, command in enumerate(LOG, 1)
    ]
    return [Entry(slot, Ballot(1, 1, 1), payloads[slot - 1]) for slot in range(first, last + 1)]


class Behind:
    """A group that was handed all of the log, with its flusher."""

    def __init__(self, clock, runner=None):
        self.base = DictBase()
        self.group = new_group(base=self.base)
        self.applier = self.group.applier
        self.flusher = Flusher(self.applier, self.base, runner or InlineRunner(), clock, 1.0, 100)
        self.applier.apply(entries())

    @property
    def applied(self):
        """By the machine, and in the store."""
        return self.applier.machine.applied_slot, self.base.state.applied_slot


@virtual_time
async def test_nothing_is_applied_behind_a_split_until_its_state_is_kept(clock):
    behind = Behind(clock)
    behind.applier.resume()
    behind.applier.apply(entries(4))
    assert (behind.applier.is_paused_at_split, behind.applied, behind.group._host.splits) == (True, (SPLIT, 0), 1)
    assert behind.applier.lags, "its leader proposes nothing meanwhile"


@virtual_time
async def test_the_store_has_the_state_of_the_split_while_the_machine_goes_on(clock):
    behind = Behind(clock)
    async with behind.flusher.frozen_at_split() as is_there:
        assert is_there
        assert behind.applied == (5, SPLIT), "the next split holds it up again"
        assert behind.base.rows[b"a"].value == b""
    assert behind.applied == (5, SPLIT)
    async with behind.flusher.frozen_at_split():
        assert behind.applied == (6, 5)
    await behind.flusher.flush()
    assert behind.applied == (6, 6)


@virtual_time
async def test_what_was_flushed_halfway_at_the_split_is_written_first(clock):
    """A flush that was cancelled has left what it was to write."""
    behind = Behind(clock)
    behind.flusher._delta = behind.applier.machine.begin_flush()
    async with behind.flusher.frozen_at_split() as is_there:
        assert is_there and behind.applied == (5, SPLIT)


@virtual_time
async def test_a_flush_waits_until_the_state_is_copied(clock):
    behind = Behind(clock)
    async with behind.flusher.frozen_at_split():
        flushing = asyncio.create_task(behind.flusher.flush())
        await clock.sleep(5.0)
        assert behind.applied == (5, SPLIT)
    await flushing
    assert behind.applied == (5, 5)


@virtual_time
async def test_who_ends_during_the_copy_leaves_the_state_for_the_next_process(clock):
    """A node that stops flushes once more: the new shard would have nothing to begin with."""
    behind = Behind(clock)
    with pytest.raises(asyncio.CancelledError):
        async with behind.flusher.frozen_at_split():
            raise asyncio.CancelledError
    await behind.flusher.flush()
    assert behind.applied == (5, SPLIT)


@virtual_time
async def test_damage_met_on_the_way_is_told(clock):
    behind = Behind(clock)

    def write(delta):
        raise DamagedStore("group 1", "a page is not what it was")

    behind.base.write = write
    async with behind.flusher.frozen_at_split() as is_there:
        assert not is_there and behind.group.lost


@virtual_time
async def test_a_disk_that_fails_ends_it(clock):
    behind = Behind(clock, FailingRunner(1))
    with pytest.raises(OSError, match="input/output"):
        async with behind.flusher.frozen_at_split():
            raise AssertionError("there is nothing to copy")


def test_who_goes_on_with_a_snapshot_from_right_behind_a_split_does_not_stand():
    """It was installed once the new shard had its store (`hosting/DESIGN.md`)."""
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
    assert applier.machine.applied_slot == 5, "up to the next split"
