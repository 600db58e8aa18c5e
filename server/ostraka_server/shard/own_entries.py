"""Entries that a leader proposes of its own accord, for which nobody waits."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ostraka.clock import WallClock
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.levels import Level
from ostraka_server.paxos import Replica
from ostraka_server.shard.applier import Applier
from ostraka_server.shard.proposals import Proposals
from ostraka_server.values import NO_BALLOT
from ostraka_server.wire.entry_pb2 import Split


class OwnEntries:
    """One group's on this node."""

    def __init__(
        self,
        replica: Replica,
        applier: Applier,
        proposals: Proposals,
        now: Callable[[], float],
        wall: WallClock,
        wake: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._applier = applier
        self._proposals = proposals
        self._now = now
        self._wall = wall
        self._wake = wake
        self._raised = NO_BALLOT, 0

    def propose(
        self, now: float, time_ms: int, commands: Sequence[Command], level: int = 0, split: Split | None = None
    ) -> int:
        """One for which there is room; its slot. `time_ms`: the group's time, 0 where it tells none."""
        level = level or self._applier.machine.level
        batch = self._proposals.own(self._replica.ballot, self._wall.unix_ms(), level, time_ms, commands, split)
        slot = self._replica.propose(batch.payload, now)
        assert slot is not None, "it had room"
        self._proposals.proposed(slot, batch)
        return slot

    def raise_level(self, level: int) -> bool:
        """Propose that the group has this feature level, once a ballot: whoever leads next does it again. Whether that
        was done."""
        if not self._replica.has_room or self._raised == (self._replica.ballot, level):
            return False
        self._raised = self._replica.ballot, level
        self.propose(self._now(), 0, (), level)
        self._wake()
        return True

    def split(self, group: int, at: bytes) -> bool:
        """Propose that the keys from `at` on are those of a new shard, which gets this number. Whether that was
        done."""
        if not self._replica.has_room or self._applier.machine.level < Level.SHARDS:
            return False
        self.propose(self._now(), 0, (), split=Split(group=group, at=at))
        self.go_on()
        return True

    def go_on(self) -> None:
        """Propose an empty entry: with the one behind a split both shards let go of what is the other's."""
        if self._replica.has_room:
            self.propose(self._now(), 0, ())
        self._wake()
