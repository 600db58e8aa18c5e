"""Reads answered from the state of a replica's own machine, once they have their read point where they need one.

Most are answered at once. Ranges that may have to see much more than they answer are read in parts, so that all else on
the node goes on between two of them:

Rule 1: a read is of one revision, which its first step fixes; the later ones read the past. Where that is compacted
meanwhile, a read that named neither revision nor time begins anew with the present; another one is refused.
Rule 2: a turn of the driver has two steps at most: one that new reads share, and one for a read that a whole step was
not enough for. So short reads do not wait for long ones, and the long ones take turns.
Rule 3: `PAGES_MAX` long reads hold rows at a time. The others wait, and have not begun.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from math import ceil, inf

from ostraka.v1.common_pb2 import BOUNDED
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import READS, Call
from ostraka_server.calls.responses import ReplyBuilder, refused, state_of
from ostraka_server.machine import Machine, RangeScan, Rejected, Rows, ScanBudget
from ostraka_server.paxos import Replica
from ostraka_server.shard.applier import GroupStats
from ostraka_server.shard.reads.read_index import PendingReads
from ostraka_server.shard.waits.claim_waits import ClaimWaits

PAGES_MAX = 4
"""So many long reads of a group are under way; each holds a page of rows."""


class LongRead:
    """One read, on its way."""

    def __init__(self, call: Call, answers: ReplyBuilder) -> None:
        self.call = call
        self.as_of = -inf
        """The state that is read has all that was acknowledged by then, on the node's clock."""
        self._answers = answers
        self._scan: RangeScan | None = None
        self._revision = self._read_revision = 0

    def go_on(self, machine: Machine, budget: ScanBudget, *, as_of: float, ballot_round: int) -> Reply | None:
        """Look at what the budget allows; the reply, once all was seen. `as_of`: of the machine's present state."""
        rows = self._rows(machine, as_of)
        if isinstance(rows, Rejected):
            return refused(rows)
        assert self._scan is not None, "it has begun"
        found = self._scan.advance(rows, budget)
        if found is None:
            return None
        return self._answers.to_range(
            found, read_revision=self._read_revision, revision=self._revision, ballot_round=ballot_round
        )

    @property
    def has_begun(self) -> bool:
        """Whether it is fixed which revision is read."""
        return self._scan is not None

    def forget(self) -> None:
        """Hold nothing; begin anew with the next step."""
        self._scan = None

    def _rows(self, machine: Machine, as_of: float) -> Rows | Rejected:
        request = self.call.request
        if self._scan is not None:
            rows = machine.rows_at(self._read_revision)
            if not isinstance(rows, Rejected) or request.revision or request.at_unix_ms:
                return rows
        self._scan = self._answers.walk(request)
        self._revision, self.as_of = machine.revision, as_of
        self._read_revision, rows = state_of(request, machine)
        return rows


class LocalReads:
    """One group's on this node. Whatever a read of the machine raises is the caller's."""

    def __init__(
        self,
        answers: ReplyBuilder,
        pending: PendingReads,
        replica: Replica,
        now: Callable[[], float],
        step_rows: int,
        claimed: ClaimWaits,
        stats: GroupStats,
    ) -> None:
        """`pending` tells how recent the state is. `step_rows`: so many rows are looked at in one part. `claimed` takes
        reads that meet a claim before they have begun."""
        self._answers = answers
        self._pending = pending
        self._replica = replica
        self._now = now
        self._step_rows = step_rows
        self._claimed = claimed
        self._stats = stats
        self._new: deque[LongRead] = deque()
        self._under_way: deque[LongRead] = deque()
        self._waiting: deque[LongRead] = deque()

    def read(self, call: Call, machine: Machine) -> bool:
        """Answer it from the present state, or take it for `go_on` if that may take long; whether it was answered."""
        request = call.request
        if call.kind in READS and request.min_revision > machine.revision:
            message = (
                f"min_revision is {request.min_revision}, but this replica of the shard is at revision "
                f"{machine.revision}: retry, or pass a revision that this shard has returned"
            )
            call.respond(errors.future_revision(message))
        elif call.needs_scan:
            self._new.append(LongRead(call, self._answers))
            return False
        else:
            reply = self._answers.to_read(call, machine, self._replica.ballot.round)
            if call.is_local_read:
                self._tell_staleness(call, reply, self._pending.as_of(machine.applied_slot))
            self._answer(call, reply)
        return True

    def __len__(self) -> int:
        return len(self._new) + len(self._under_way) + len(self._waiting)

    def go_on(self, machine: Machine) -> None:
        """The steps of a turn."""
        self._try_new(machine)
        while self._waiting and len(self._under_way) < PAGES_MAX:
            self._under_way.append(self._waiting.popleft())
        if self._under_way:
            read = self._under_way[0]
            is_answered = self._step(read, machine, ScanBudget(self._step_rows))
            self._under_way.popleft()
            if not is_answered:
                self._under_way.append(read)

    def expire(self, now: float) -> None:
        """Answer the reads whose deadline has passed, and forget all that have their answer."""
        for read in self._all():
            if read.call.deadline <= now:
                read.call.respond(errors.deadline(surely_not_done=True))
        for reads in (self._new, self._under_way, self._waiting):
            left = [read for read in reads if not read.call.is_done]
            reads.clear()
            reads.extend(left)

    def give_up(self) -> list[Call]:
        """All of them, for somebody else to answer."""
        calls = [read.call for read in self._all()]
        for reads in (self._new, self._under_way, self._waiting):
            reads.clear()
        return calls

    def _step(self, read: LongRead, machine: Machine, budget: ScanBudget) -> bool:
        """Go on with a read as far as the budget allows, and answer it where that suffices; whether it is done with
        here.

        A read for which it raises is still here."""
        if not read.has_begun and self._claimed.holds_back(read.call, machine):
            return True
        if not read.call.is_done:
            as_of, ballot_round = self._pending.as_of(machine.applied_slot), self._replica.ballot.round
            reply = read.go_on(machine, budget, as_of=as_of, ballot_round=ballot_round)
            if reply is not None:
                self._tell_staleness(read.call, reply, read.as_of)
                self._answer(read.call, reply)
        return read.call.is_done

    def _answer(self, call: Call, reply: Reply) -> None:
        self._stats.keys_read += len(reply.range.kvs) if call.kind == "range" else call.size
        call.respond(reply)

    def _tell_staleness(self, call: Call, reply: Reply, as_of: float) -> None:
        """Of a bounded one, tell how old the state is that it saw."""
        if call.request.strength == BOUNDED and not reply.HasField("error"):
            answer = reply.get if call.kind == "get" else reply.range
            answer.staleness_ms = ceil((self._now() - as_of) * 1000)

    def _try_new(self, machine: Machine) -> None:
        budget, is_whole = ScanBudget(self._step_rows), True
        while self._new:
            read = self._new[0]
            if self._step(read, machine, budget):
                self._new.popleft()
                is_whole = False
                continue
            if is_whole:  # it will need many more
                self._new.popleft()
                self._keep(read)
            else:  # it has a step of its own in the next turn
                read.forget()
            return

    def _keep(self, read: LongRead) -> None:
        if len(self._under_way) < PAGES_MAX and not self._waiting:
            self._under_way.append(read)
        else:
            read.forget()
            self._waiting.append(read)

    def _all(self) -> Iterator[LongRead]:
        return chain(self._new, self._under_way, self._waiting)
