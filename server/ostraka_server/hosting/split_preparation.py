"""Prepares every voter for a split before the leader proposes it: makes room on its disk, and divides its leases.

The leader names the split key in its notices, and each other replica reports in its own when it is prepared. These are
hints. A replica that is not prepared divides its leases when it applies the split, and pauses meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from ostraka._shared.waiting import until
from ostraka.clock import Clock
from ostraka_server.hosting.hosted_group import DIVIDED_LEASES_MAX, HostedGroup
from ostraka_server.hosting.waiting_copies import WaitingCopies
from ostraka_server.membership.directory import NodeId
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.wire.membership_pb2 import Notices, PlannedSplit

KEPT_S: Final = 30.0
"""How long a replica stays prepared after the last request, so that a request which has timed out can be repeated."""

PAUSE_S: Final = 0.005
"""The pause after each step of a division, which leaves time for requests."""

UPDATE_INTERVAL_S: Final = 0.25
"""How often a complete division catches up with the leases that have changed."""

ECHO_S: Final = 0.5
"""How long the leader waits for the other voters to begin. A node of a release before 0.5 never does."""

POLL_S: Final = 0.02

ANSWER_S: Final = 3.0
"""How long the leader waits for every voter to confirm that it can make room. A node before 0.6 never does."""

ESTIMATE_INTERVAL_S: Final = 1.0
"""The pause between two estimates of the new store, which shrinks while history is removed."""

NO_GAIN_S: Final = 60.0
"""The leader stops waiting for room if the space that is lacking has reached no new minimum for this long."""


@dataclass(slots=True)
class _Plan:
    key: bytes
    made_at: float
    kept_until: float
    is_request: bool = False
    """Whether this node wants the split, as opposed to following the leader."""
    is_prepared: bool = False


class SplitPreparation:
    """The planned splits of the shards on one node."""

    def __init__(
        self,
        hosted: Mapping[int, HostedGroup],
        copies: WaitingCopies,
        roster: Roster,
        board: NoticeBoard,
        clock: Clock,
        start: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """Create the node's part. `hosted` is a live mapping, and `start` runs a task until the node stops."""
        self._hosted = hosted
        self._copies = copies
        self._roster = roster
        self._board = board
        self._clock = clock
        self._start = start
        self._plans: dict[int, _Plan] = {}

    def planned(self) -> Iterator[PlannedSplit]:
        """Yield the plans for this node's notices."""
        for group, plan in self._plans.items():
            yield PlannedSplit(group=group, key=plan.key, is_request=plan.is_request, is_prepared=plan.is_prepared)

    def on_notices(self, node: NodeId, notices: Notices) -> None:
        """Prepare for the splits that another node has requested."""
        for each in notices.planned_splits:
            hosted = self._hosted.get(each.group)
            if each.is_request and node != self._roster.own.id and hosted is not None and not hosted.group.leads:
                self._plan(hosted, each.key).is_request = False

    async def voters_without_room(self, hosted: HostedGroup, key: bytes) -> list[str]:
        """Return the running voters whose disks have no room for the store of a new shard that starts at `key`."""
        free = {self._roster.names[node]: notices.free_bytes for node, notices in self._other_voters(hosted).items()}
        if hosted.has_room_to_copy() and all(size >= hosted.store_bytes for size in free.values()):
            return []

        needed = await hosted.estimate_child(key)  # This reads the key index, so it is not done first.
        lacking = [node for node, size in free.items() if size < needed]
        return sorted(lacking if hosted.has_room_to_copy(needed) else [*lacking, self._roster.own.name])

    async def make_room(self, hosted: HostedGroup, key: bytes) -> list[str]:
        """Let history yield to a split if every running voter then has room. Return the voters that still have none."""
        try:
            await self._await_room(hosted, key)
        finally:
            self._copies.end_split(hosted)
        return await self.voters_without_room(hosted, key) if hosted.has_own_store else [self._roster.own.name]

    async def _await_room(self, hosted: HostedGroup, key: bytes) -> None:
        clock = self._clock
        least_lacking = inf
        gained_at = clock.now()
        was_agreed = False

        def is_agreed() -> bool:
            return set(self._copies.split_fits_by_voter(hosted).values()) == {True}

        def is_answered() -> bool:
            # Once history may have been discarded, a brief error in a voter's estimate must not end the attempt.
            return is_agreed() or (not was_agreed and False in self._copies.split_fits_by_voter(hosted).values())

        while hosted.group.leads and hosted.has_own_store and clock.now() < gained_at + NO_GAIN_S:
            if (child_bytes := await hosted.estimate_child(key)) == inf:
                return
            if not (lacking := self._copies.request_split(hosted, int(child_bytes))):
                return
            if lacking < least_lacking:
                least_lacking = lacking
                gained_at = clock.now()

            await until(clock, is_answered, clock.now() + ANSWER_S, poll_s=POLL_S)
            if not is_agreed():
                return
            was_agreed = True
            await clock.sleep(ESTIMATE_INTERVAL_S)

    async def prepare(self, hosted: HostedGroup, key: bytes) -> None:
        """Wait until every running voter has divided its leases at `key`."""
        group = hosted.group
        if len(group.machine.lessor.leases) <= DIVIDED_LEASES_MAX:
            return

        def is_prepared() -> bool:
            if not group.leads or group.lost or not _can_split_at(hosted, key):
                return True  # The caller reports that.
            plan = self._plan(hosted, key)
            plan.is_request = True
            theirs = (each for notices in self._other_voters(hosted).values() for each in notices.planned_splits)
            is_waiting = any(each.group == group.id and each.key == key and not each.is_prepared for each in theirs)
            return plan.is_prepared and not is_waiting and self._clock.now() >= plan.made_at + ECHO_S

        await until(self._clock, is_prepared, poll_s=POLL_S)

    def _other_voters(self, hosted: HostedGroup) -> dict[NodeId, Notices]:
        group = hosted.group
        names = self._roster.names
        return {node: each for node, each in self._board.current() if node in group.replica.others and node in names}

    def _plan(self, hosted: HostedGroup, key: bytes) -> _Plan:
        """Return the plan for a split, and keep it for longer. A new plan replaces one with another key."""
        kept_until = self._clock.now() + KEPT_S
        plan = self._plans.get(hosted.group.id)
        if plan is None or plan.key != key:
            plan = _Plan(key, self._clock.now(), kept_until)
            if not hosted.group.lost and _can_split_at(hosted, key):
                self._plans[hosted.group.id] = plan
                self._start(self._divide(hosted, plan))
                self._board.on_news()
        plan.kept_until = kept_until
        return plan

    async def _divide(self, hosted: HostedGroup, plan: _Plan) -> None:
        """Keep a division of the replica's leases current, until the split is applied or no longer planned."""
        group = hosted.group
        machine = hosted.group.machine

        def is_wanted() -> bool:
            is_planned = self._plans.get(group.id) is plan and self._clock.now() < plan.kept_until
            return is_planned and group.machine is machine and not group.lost and _can_split_at(hosted, plan.key)

        while is_wanted():
            if group.applier.is_paused_at_split or machine.is_applying:  # An earlier split may need the division.
                await self._clock.sleep(UPDATE_INTERVAL_S)
            elif (division := machine.lessor.division_at(plan.key)).step(DIVIDED_LEASES_MAX):
                await self._clock.sleep(PAUSE_S)
            else:
                self._mark_prepared(plan)
                await self._clock.sleep(UPDATE_INTERVAL_S)
                division.collect_changes()

        if not group.applier.is_paused_at_split:
            machine.lessor.abandon_division(plan.key)
        if self._plans.get(group.id) is plan:
            del self._plans[group.id]

    def _mark_prepared(self, plan: _Plan) -> None:
        if not plan.is_prepared:
            plan.is_prepared = True
            self._board.on_news()


def _can_split_at(hosted: HostedGroup, key: bytes) -> bool:
    key_range = hosted.group.machine.key_range
    return key_range.has(key) and key > key_range.start
