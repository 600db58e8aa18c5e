"""Runs a node's comparisons and repairs, and exchanges their state with the other nodes."""

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf

from ostraka._transport import Transport
from ostraka._transport.identity import OneCluster
from ostraka._util.clock import Clock, WallClock
from ostraka.v1.check_pb2 import CompareRangeRequest, CompareRangeResponse
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config import Config
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.replica.disk.store import Store
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.consistency import saved
from ostraka_server.services.consistency.comparison import Comparer
from ostraka_server.services.consistency.copies import Confirmer, needs_confirmation
from ostraka_server.services.consistency.findings import describe_comparison
from ostraka_server.services.consistency.hashing import RangeHasher, shard_name, unavailable
from ostraka_server.services.consistency.remote import Nodes
from ostraka_server.services.consistency.removals import Removals
from ostraka_server.services.consistency.repair import Repairer
from ostraka_server.services.consistency.schedule import CheckSchedule
from ostraka_server.services.consistency.scrubs import Scrubber
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.wire.replica_pb2 import Report, SavedChecks

WAKE_INTERVAL_S = 0.5
"""The shortest time between two wake-ups by the node's reports. An idle checker needs no timer of its own."""

RECHECK_INTERVAL_S = 10.0
"""How often a range with a mismatch is compared again, and a repair that had to wait is tried again."""

PROGRESS_INTERVAL_S = 10.0
"""How often the progress of the periodic comparison is sent to the other nodes and saved."""

PAUSE_FACTOR = 10
"""After a failed attempt to repair, the next one waits for this many times its duration."""


class Checker:
    """The consistency checks of one node. Connect `add_to` and `receive` to the node's reports, and call `run`."""

    def __init__(
        self,
        config: Config,
        replicas: Replicas,
        *,
        roster: Roster,
        board: NoticeBoard,
        storage: Storage,
        clients: Transport,
        clock: Clock,
        wall: WallClock,
        round_trip_to: Callable[[str], float | None],
    ) -> None:
        """Create the checker, and load its saved state. `clients` carries RPCs to the other nodes."""
        self._hosted = replicas.hosted
        self._roster = roster
        self._board = board
        self._storage = storage
        self._runner = storage.runner("checks")
        self._clock = clock
        hasher = RangeHasher(replicas.hosted, config.limits.bite_rows, clock)
        self.nodes = Nodes(
            hasher,
            Scrubber(replicas.hosted, clock),
            groups=replicas.groups,
            table=replicas.local.table,
            roster=roster,
            board=board,
            clients=OneCluster(clients, replicas.cluster),
        )
        self._comparer = Comparer(self.nodes, clock, round_trip_to)
        self._schedule = CheckSchedule(config.check, self._comparer, clock, wall)
        self._repairer = Repairer(config.check, self._comparer, clock, wall)
        self._wake_up = asyncio.Event()
        self._confirmer = Confirmer(config.check, self._comparer, clock)
        self._removals = Removals(replicas.hosted, self._comparer, clock, self._wake_up.set)
        replicas.guard_removals(self._removals)
        replicas.on_refresh = self._wake_up.set
        self._woken_at = -inf
        self._progress_sent_at = -inf
        self._saved_at = -inf
        self._follow_ups: dict[HostedGroup, asyncio.Task[None]] = {}
        """The task that follows up on the findings of each group that has any."""
        self._confirming: dict[Store, asyncio.Task[None]] = {}
        """The task that confirms each copy. A new snapshot is a new store, and gets a task of its own."""

        self._saved = saved.decode(storage.checks())
        for message in self._saved.groups:
            if message.group in self._hosted:
                saved.restore(self._hosted[message.group].check, message)

    async def compare(self, request: CompareRangeRequest, timeout_s: float) -> CompareRangeResponse:
        """Serve `CompareRange`. A response of this node has no header. Raises RequestFailed."""
        node = self._roster.own.name if request.forwarded else self.nodes.voter_of(request.shard)
        if node != self._roster.own.name:
            return await self.nodes.compare(node, request, timeout_s)
        if (hosted := self._hosted.get(request.shard)) is None:
            raise unavailable(f"the node has no replica of {shard_name(request.shard)}")
        result = await self._comparer.compare(hosted, request.start, by_checksums=request.by_checksums)
        if isinstance(result, Reply):
            raise RequestFailed(result)
        return describe_comparison(result, hosted, self._roster, self._board)

    def add_to(self, report: Report) -> None:
        """Add this node's mismatches to a report, and the progress of the groups that it leads. This wakes `run`."""
        now = self._clock.now()
        if now < self._woken_at + WAKE_INTERVAL_S:
            return
        self._woken_at = now
        self._wake_up.set()

        sends_progress = now >= self._progress_sent_at + PROGRESS_INTERVAL_S
        if sends_progress:
            self._progress_sent_at = now

        for hosted in self._hosted.values():
            rows = hosted.check.rows
            includes_progress = sends_progress and hosted.group.replica.serving and rows.has_progress
            if not (includes_progress or rows.mismatches):
                continue

            message = saved.describe_mismatches(hosted.check)
            if includes_progress:
                message.progress.compared_at_ms = rows.compared_at_ms
                message.progress.next_key = rows.next_key
            report.checks.append(message)

    def receive(self, peer: NodeRecord, report: Report) -> None:
        """Adopt the progress in a leader's report. Record any node's mismatches as *hints*: ranges to compare again."""
        for message in report.checks:
            hosted = self._hosted.get(message.group)
            if hosted is None:
                continue

            rows = hosted.check.rows
            if message.HasField("progress") and peer.name == hosted.group.leader_node:
                rows.compared_at_ms = message.progress.compared_at_ms
                rows.next_key = message.progress.next_key

            # A node acts only on its own comparisons, so a new finding only makes it compare that range itself.
            for reported in message.mismatches:
                known = rows.mismatches.get(reported.node)
                is_news = known is None or (reported.outvoted and not known.is_outvoted)
                if reported.node in hosted.check.nodes and is_news:
                    rows.hints[reported.node] = reported.start, reported.end

    async def run(self) -> None:
        """Start the work that is due after each report, until cancelled."""
        periodic: asyncio.Task[None] | None = None
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    await self._wake_up.wait()
                    self._wake_up.clear()
                    self._start_group_tasks(tasks)
                    self._removals.start_comparisons(tasks)

                    if periodic is None or periodic.done():
                        overdue = self._schedule.most_overdue(self._hosted.values())
                        if overdue is not None:
                            periodic = tasks.create_task(self._schedule.compare(overdue))
                    await self._save()
        finally:
            self._runner.close()

    def _start_group_tasks(self, tasks: asyncio.TaskGroup) -> None:
        """Update each group's repair policy, and start its follow-up and its confirmation if they are due."""
        self._follow_ups = {hosted: task for hosted, task in self._follow_ups.items() if not task.done()}
        self._confirming = {store: task for store, task in self._confirming.items() if not task.done()}

        for hosted in self._hosted.values():
            check = hosted.check
            check.repair = self._repairer.policy(hosted)
            has_findings = check.is_outvoted or check.rows.mismatches or check.rows.hints
            if has_findings and hosted not in self._follow_ups:
                self._follow_ups[hosted] = tasks.create_task(self._follow_up(hosted))
            if needs_confirmation(hosted) and hosted.store not in self._confirming:
                self._confirming[hosted.store] = tasks.create_task(self._confirmer.confirm(hosted))

    async def _follow_up(self, hosted: HostedGroup) -> None:
        """Compare the suspect ranges of a group again, and repair this node's replica if it has diverged."""
        await self._recheck(hosted)
        await self._repairer.hand_over(hosted)
        began = self._clock.now()
        is_rebuilt = await self._repairer.repair(hosted)
        if is_rebuilt:
            hosted.check.repair = self._repairer.policy(hosted)
            await self._save()
            return

        # An attempt compares the whole group, so the pause grows with its cost. The replica must not lead meanwhile.
        attempt_s = self._clock.now() - began
        pause_until = self._clock.now() + max(RECHECK_INTERVAL_S, PAUSE_FACTOR * attempt_s)
        while self._clock.now() < pause_until:
            await self._clock.sleep(min(RECHECK_INTERVAL_S, pause_until - self._clock.now()))
            await self._repairer.hand_over(hosted)

    async def _recheck(self, hosted: HostedGroup) -> None:
        """Compare each range with a mismatch or a hint, as far as its first difference."""
        group = hosted.group
        rows = hosted.check.rows
        shard_end = group.machine.key_range.end if group.has_state else b""
        for node, mismatch in tuple(rows.mismatches.items()):
            if node not in hosted.check.nodes or (shard_end and mismatch.start >= shard_end):
                del rows.mismatches[node]  # The replica was deleted, or a split has taken the range.

        ranges = {(mismatch.start, mismatch.end) for mismatch in rows.mismatches.values()}
        ranges.update(rows.hints.values())
        rows.hints.clear()
        for start, end in sorted(ranges):
            while True:
                result = await self._comparer.compare(hosted, start, end)
                if isinstance(result, Reply) or not result.more or result.verdicts.differing:
                    break
                start = result.end

    async def _save(self) -> None:
        """Save the state if it has changed. The progress of a periodic comparison is saved less often."""
        state = saved.describe(hosted.check for hosted in self._hosted.values())
        now = self._clock.now()
        if state == self._saved:
            return

        is_progress_due = now >= self._saved_at + PROGRESS_INTERVAL_S
        if is_progress_due or _without_next_keys(state) != _without_next_keys(self._saved):
            self._saved = state
            self._saved_at = now
            await self._runner.run(partial(self._storage.save_checks, saved.encode(state)))


def _without_next_keys(state: SavedChecks) -> object:
    """Return a comparable form of the state that omits how far each periodic comparison has advanced."""
    return [
        (check.group, check.progress.compared_at_ms, check.repaired_at_ms, check.outvoted, [*check.mismatches])
        for check in state.groups
    ]
