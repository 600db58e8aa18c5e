"""Random histories of one replica, in which limits, holds, low disks, elections and wrong clocks are combined.

After every step, the test requires a reason for all history that has been discarded.
"""

import asyncio
from dataclasses import dataclass
from itertools import count
from math import inf
from random import Random

import pytest

from ostraka.v1.backup_pb2 import HoldRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.disk.store import HistoryPart
from ostraka_server.replica.shard.checkpoint.compaction import CHECK_INTERVAL_S, Compactor
from ostraka_server.replica.shard.checkpoint.holds import HOLD_TTL_S, NEW_LEADER_GRACE_S
from tests.rigs.clocks import StoppedWall, VirtualClock, turns, virtual_time
from tests.server.replica.shard.script import Script, new_group
from tests.server.rules.machine.commands import entry, put

STEPS = 150
STEP_S_MAX = 4
RENEWAL_INTERVAL_S = NEW_LEADER_GRACE_S - STEP_S_MAX - 1
"""A client renews its hold at the first step after this time, and thus reaches a new leader just in time."""
REVISION_BYTES = 100
YEAR_MS = 365 * 86_400_000


@dataclass(frozen=True)
class Limits:
    age_ms: int
    revisions: int
    retain_bytes: int
    discard_if_disk_low: bool


@dataclass
class Hold:
    revision: int
    renewed_at: float


class Shard:
    """A replica with its compactor, and the truth about its revisions and holds."""

    def __init__(self, clock: VirtualClock, random: Random) -> None:
        self.clock = clock
        self.random = random
        self.limits = Limits(
            age_ms=random.choice([0, 60_000]),
            revisions=random.choice([0, 20]),
            retain_bytes=random.choice([0, 30 * REVISION_BYTES]),
            discard_if_disk_low=random.random() < 0.8,
        )
        self.script = Script(new_group(clock=clock))
        self.group = self.script.group
        self.compactor = Compactor(self.group, self.limits, clock, self._sizes)

        self.holds: dict[int, Hold] = {}
        self.hold_ids = count(1)
        self.written_at = {1: clock.now()}
        self.compacted = 1
        self.requested = 1
        """The highest revision to which a low disk has requested a compaction."""
        self.forced = 1
        """The same for the requests that may pass a hold."""

    def _sizes(self) -> list[HistoryPart]:
        return [HistoryPart(revision, REVISION_BYTES) for revision in range(2, self.group.machine.revision + 1)]

    async def step(self) -> None:
        actions = {self.write: 10, self.change_holds: 3, self.request_discard: 1, self.change_leader: 1}
        (action,) = self.random.choices(list(actions), list(actions.values()))
        action()

        # A slow quorum leaves proposals undecided while holds and leaders change.
        await self.wait(self.random.uniform(0, STEP_S_MAX), has_quorum=self.random.random() < 0.7)

    async def wait(self, seconds: float, *, has_quorum: bool = True) -> None:
        if self.group.leads and has_quorum:
            self.script.accept()
        else:
            self.script.turn()
        self._check()

        await self.clock.sleep(seconds)
        for number, hold in self.holds.items():
            if self.clock.now() >= hold.renewed_at + RENEWAL_INTERVAL_S:
                self._renew(number)

    def write(self) -> None:
        writes = self.random.randint(1, 4)
        if self.group.leads:
            command = put(b"a")
            for _ in range(writes):
                self.group.submit(Call(command.SerializeToString(), command, inf, lambda reply: None))
        else:
            wall_ms = StoppedWall().unix_ms() + self.random.choice([-YEAR_MS, 0, 0, YEAR_MS])
            self.script.led_by_2(*[entry(put(b"a"), wall_ms=wall_ms, level=HIGHEST)] * writes)

    def change_holds(self) -> None:
        """Place a hold, move one to the current revision, release one, or let its client crash."""
        number = self.random.choice([*self.holds, next(self.hold_ids)])
        change = self.random.choice(["move", "release", "crash"]) if number in self.holds else "place"
        if change in ("place", "move"):
            self.holds[number] = Hold(self.group.machine.revision, self.clock.now())
            self._renew(number)
            return

        del self.holds[number]
        if change == "release" and self.group.leads:
            self.group.holds.update(HoldRequest(hold=number, release=True), self.group.machine.revision)

    def _renew(self, number: int) -> None:
        """Renew a hold with the leader. If that is another replica, this one does not learn of it."""
        hold = self.holds[number]
        hold.renewed_at = self.clock.now()
        if self.group.leads:
            self.group.holds.update(HoldRequest(hold=number, revision=hold.revision), self.group.machine.revision)

    def request_discard(self) -> None:
        through = self.random.randint(self.compacted, self.group.machine.revision)
        overrides_holds = self.random.random() < 0.3
        self.compactor.discard(through, lambda *result: None, overrides_holds=overrides_holds)
        if self.limits.discard_if_disk_low and self.group.leads:
            self.requested = max(self.requested, through + 1)
            if overrides_holds:
                self.forced = max(self.forced, through + 1)

    def change_leader(self) -> None:
        if self.group.leads:
            self.script.deposed()
        else:
            self.script.lead()

    def expired(self) -> int:
        """Return the oldest revision that the limits require to stay readable."""
        limits = self.limits
        current = self.group.machine.revision
        oldest = [1]
        if limits.age_ms:
            aged_at = self.clock.now() - limits.age_ms / 1000
            oldest += [revision for revision, time in self.written_at.items() if time <= aged_at]
        if limits.revisions:
            oldest.append(current - limits.revisions)
        if limits.retain_bytes:
            oldest.append(current + 1 - int(0.9 * limits.retain_bytes) // REVISION_BYTES)
        return max(oldest)

    def _check(self) -> None:
        machine = self.group.machine
        for revision in range(max(self.written_at) + 1, machine.revision + 1):
            self.written_at[revision] = self.clock.now()

        if machine.compact_revision > self.compacted:
            self.compacted = machine.compact_revision
            assert self.compacted <= max(self.expired(), self.requested), "neither a limit nor a disk required this"
            passed = [hold for hold in self.holds.values() if hold.revision < self.compacted]
            assert not passed or self.compacted <= self.forced, f"the compaction has passed {passed}"


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(70))
@virtual_time
async def test_history_is_discarded_only_for_a_reason(clock: VirtualClock, seed: int) -> None:
    shard = Shard(clock, Random(seed))
    running = asyncio.create_task(shard.compactor.run())
    await shard.wait(CHECK_INTERVAL_S + 1)
    shard.script.led_by_2(entry(put(b"a"), level=HIGHEST))

    for _ in range(STEPS):
        await shard.step()

    # Once all clients have crashed, the history returns to its limits. A compaction leaves up to 10 % for the next.
    shard.holds.clear()
    if not shard.group.leads:
        shard.script.lead()
    for _ in range(int(HOLD_TTL_S / CHECK_INTERVAL_S) + 5):
        await shard.wait(CHECK_INTERVAL_S)
    current = shard.group.machine.revision
    assert current - shard.compacted <= (current - shard.expired() + 1) / 0.9 + 1

    running.cancel()
    await turns()
