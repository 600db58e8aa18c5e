"""Serves a request for changes that are no longer in memory, by scanning the shard's history in steps."""

from math import inf
from typing import NamedTuple

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.change_responses import FEED, query_of, required_revision
from ostraka_server.replica.calls.responses import ReplyBuilder
from ostraka_server.replica.shard.status import GroupStats
from ostraka_server.replica.shard.watches.watches import Watches
from ostraka_server.rules.machine import ChangeQuery, ChangeScan, Machine, ScanBudget

REPLAY_COST_ROWS = 16
"""The fixed cost of a replay, in rows. It limits how many replays finish in one step, even if they read nothing."""


class _StartedScan(NamedTuple):
    machine: Machine
    query: ChangeQuery
    scan: ChangeScan


class Replay:
    """The progress of one request for past changes. `LocalReads` schedules it with the scans of range reads."""

    def __init__(self, call: Call, watches: Watches, replies: ReplyBuilder, stats: GroupStats) -> None:
        self.call = call
        self.as_of = -inf
        self._watches = watches
        self._replies = replies
        self._stats = stats
        self._started: _StartedScan | None = None

    @property
    def may_block(self) -> bool:
        """Whether the request must first wait for cross-shard transactions. Reading the history never does."""
        return False

    def reset(self) -> None:
        """Discard the changes found so far. The next step starts again."""
        self._started = None

    def step(self, machine: Machine, budget: ScanBudget, *, as_of: float, ballot_round: int) -> Reply | None:
        """Examine rows within the budget, and return the reply once finished."""
        if budget.is_spent:
            return None

        # A compaction can remove the request's position between any two steps. The request can still be served if the
        # buffer shows that none of its keys has changed in the removed history.
        request = self.call.parsed.changes
        if (rejected := machine.check_changes(request.after)) is not None:
            budget.charge_rows(REPLAY_COST_ROWS)
            reply = self._watches.reply_without_history(request, budget)
            return errors.rejected(rejected) if reply is None else self._count_events(reply)

        if self._started is None or self._started.machine is not machine:  # A snapshot may have replaced the machine.
            if required_revision(request) > machine.revision:
                # The replica has lost its state, and has replaced it with an older snapshot.
                return errors.no_read_index(self._replies.shard)
            query = query_of(request, machine)
            self._started = _StartedScan(machine, query, self._replies.scan_changes(query, machine))

        _, query, scan = self._started
        page = scan.advance(budget)
        if page is None:
            return None
        budget.charge_rows(REPLAY_COST_ROWS)
        self._stats.watch_replays += 1
        return self._count_events(self._replies.to_changes(query, page, machine, ballot_round))

    def _count_events(self, reply: Reply) -> Reply:
        """Add the events of a reply to the statistics, and return the reply."""
        if self.call.client is not FEED:
            self._stats.watch_events += len(reply.changes.events)
        return reply
