"""One try to carry out a transaction over several shards: stage the parts of all shards but the anchor's, then commit
there."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import Enum

from ostraka.v1.common_pb2 import CLAIMED, DEADLINE, NO_LEADER, NOT_LEADER, TOO_LARGE, WRONG_SHARD
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import Compare, TxnResponse
from ostraka.v1.lock_pb2 import LocksRequest
from ostraka.v1.transaction_pb2 import (
    Attempt,
    CommitRequest,
    CommitResponse,
    Others,
    Part,
    Staged,
    StageRequest,
    StageResponse,
)
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.plan import Keys, Plan
from ostraka_server.coordination.txn.requests import answer_to, as_transaction, is_fenced
from ostraka_server.machine.reach import Reach, reach_of_part
from ostraka_server.machine.txn.evaluation import TXN_RESPONSE_BYTES_MAX

_PASSING = (WRONG_SHARD, NOT_LEADER, NO_LEADER, DEADLINE)
"""Reasons of refusals that another attempt may not meet; if the caller's own time is over, that ends it."""


class Again(Enum):
    """Why a try has surely done nothing, and another one may."""

    MOVED = "a shard was split or its leader changed"
    CLAIMED = "another transaction holds some of the same keys"
    GUESSED = "a compare had a different outcome than expected"


class Try:
    """Made for one `run`."""

    def __init__(self, asking: Asking, call: Call, plan: Plan, attempt: Attempt, *, waits: bool) -> None:
        """`waits`: for others' claims, one shard after the other."""
        self._asking = asking
        self._call = call
        self._plan = plan
        self.attempt = attempt
        self._waits = waits
        self._answers: dict[int, StageResponse] = {}
        self._refusal: Reply | None = None
        """Of an operation: the answer, if the guesses hold that have led to it."""
        self.staged: dict[int, Staged] = {}
        """What may be staged, by the number of its shard in the plan."""
        self.commits = False
        """Whether the commit of a write was sent."""
        self.committed = False
        self.in_doubt = False
        """Whether the commit of a write was sent and its outcome is unknown. A read is never in doubt (rule X12)."""
        self.guesses: Sequence[bool] = plan.guesses
        """Better ones, once some have turned out wrong."""

    async def ask_again(self) -> Reply | None:
        """The answer that the client's number got before, if there is one. Nothing is done."""
        never = Part.Check(
            compares=[Compare(key=b"\0", operator=Compare.LESS, version=0)], expected=Part.Check.ALL_HOLD
        )
        key = self.attempt.anchor
        request = CommitRequest(attempt=self.attempt, part=Part(checks=[never]), start=key, end=key + b"\0")
        reply = await self._asking.ask("commit", request, self._call.deadline, self._call.parsed)
        if reply.HasField("commit"):
            return await self._answer(reply.commit)
        return None if reply.HasField("stage") or reply.HasField("error") else reply

    async def run(self) -> Reply | Again:
        """The answer, or why another try is needed."""
        shards = self._plan.involved
        if self._waits or len(shards) == 1:  # in descending order, the anchor last: so nobody waits in a circle
            for shard in reversed(shards):
                if (ended := await self._stage(shard)) is not None:
                    return ended
        else:
            for each in await asyncio.gather(*map(self._stage, shards)):
                if each is not None:
                    return each
        self._plan.decide({shard: response.held for shard, response in self._answers.items()})
        return await (self._commit() if self._refusal is None else self._confirm(self._refusal))

    async def _stage(self, shard: int) -> Reply | Again | None:
        """None once it is staged."""
        part = self._plan.parts[shard]
        about = reach_of_part(part)
        assert about is not None, "it is involved"
        start, end = about.start, about.end or b""
        request = StageRequest(attempt=self.attempt, part=part, waits=self._waits, start=start, end=end)
        many = any(each.delete.range_end for each in part.operations)
        self.staged[shard] = Staged(start=start, end=end, many=many)
        reply = await self._asking.ask("stage", request, self._call.deadline)
        if not reply.HasField("stage"):
            if reply.error.detail.surely_not_done:
                del self.staged[shard]
            ended = _after(reply)
            if isinstance(ended, Again) or not (part.operations and self._plan.is_guessed):
                return ended
            self._refusal = self._refusal or ended
            del part.operations[:]
            return await self._stage(shard) if shard in self._plan.involved else None
        response = reply.stage
        if not response.slot:
            del self.staged[shard]
            return self._guess_again(response, self._plan.expected(shard))
        self.staged[shard].group, self.staged[shard].slot = response.group, response.slot
        self._answers[shard] = response
        return None

    async def _confirm(self, refusal: Reply) -> Reply | Again:
        """The refusal, unless the anchor's compares show that its operation was not to be done. Nothing is done."""
        if not self._plan.is_guessed:
            return refusal
        del self._plan.parts[0].operations[:]
        reply = await self._asking.ask("commit", self._of_anchor(), self._call.deadline)
        if reply.HasField("stage"):
            return self._guess_again(reply.stage, self._plan.expected(0))
        return refusal if reply.HasField("commit") else _after(reply)

    def _of_anchor(self) -> CommitRequest:
        key, part = self.attempt.anchor, self._plan.parts[0]
        anchor = Reach(key, key + b"\0")
        end = anchor.with_(reach_of_part(part) or anchor).end or b""
        return CommitRequest(attempt=self.attempt, part=part, waits=self._waits, start=key, end=end)

    async def _commit(self) -> Reply | Again:
        if self._call.is_done:  # nobody wants it any more
            return Again.MOVED
        plan, call = self._plan, self._call
        request, others = self._of_anchor(), self._put_down()
        if others.ByteSize() > TXN_RESPONSE_BYTES_MAX:
            why = (
                f"the transaction's response would exceed {TXN_RESPONSE_BYTES_MAX} bytes: read less in one transaction"
            )
            return await self._confirm(errors.too_large(why))
        if not call.is_read:  # else it is carried out anew when it comes again
            request.staged.extend(self.staged.values())
            request.others.CopyFrom(others)
        self.commits = self.in_doubt = not call.is_read
        reply = await self._asking.ask("commit", request, call.deadline, None if call.is_read else call.parsed)
        self.in_doubt &= reply.HasField("error") and not reply.error.detail.surely_not_done
        if reply.HasField("commit"):
            if call.is_read:
                reply.commit.others.CopyFrom(others)
            self.committed = not call.is_read and reply.commit.attempt == self.attempt
            return await self._answer(reply.commit)
        if reply.HasField("stage"):
            return self._guess_again(reply.stage, plan.expected(0))
        if reply.HasField("error"):
            if self.in_doubt:
                return reply
            if reply.error.detail.reason == TOO_LARGE:  # maybe for the log, before any compare was looked at
                self.commits = False
                return await self._confirm(reply)
            return _after(reply)
        return reply  # to the same write, from when all its keys were in one shard

    def _guess_again(self, response: StageResponse, expected: Sequence[int]) -> Again:
        self.guesses = self._plan.corrected(response.held, expected)
        return Again.GUESSED

    def _put_down(self) -> Others:
        others = Others(guesses=self._plan.guesses)
        for shard, keys in enumerate(self._plan.shards):
            answer = self._answers.get(shard)
            others.parts.add(start=keys.start, end=keys.end, responses=answer.responses if answer else ())
        return others

    async def _answer(self, commit: CommitResponse) -> Reply:
        """The whole answer. Where an earlier attempt was committed, that is what it has put down."""
        others = commit.others
        plan = self._plan
        if commit.attempt != self.attempt:
            shards = [Keys(part.start, part.end) for part in others.parts]
            plan = Plan(as_transaction(self._call), others.guesses, shards)
        responses = {shard: part.responses for shard, part in enumerate(others.parts)}
        done = TxnResponse(header=commit.header)
        plan.answer({**responses, 0: commit.responses}, done)
        return await self._fenced() if is_fenced(self._call, done) else answer_to(self._call, done)

    async def _fenced(self) -> Reply:
        """Tell who holds the lock that the write needed."""
        for fence in self._call.request.fences:
            reply = await self._asking.ask("locks", LocksRequest(name=fence.name), self._call.deadline)
            token = reply.locks.locks[0].holder.token if reply.locks.locks else 0
            if token != fence.token:
                break
        return errors.fenced(f"lock {fence.name!r} is not held with token {fence.token}", token)


def _after(reply: Reply) -> Reply | Again:
    """What an error leads to that tells that nothing was committed."""
    detail = reply.error.detail
    if detail.reason == CLAIMED:
        return Again.CLAIMED
    if detail.reason in _PASSING or not detail.surely_not_done:
        return Again.MOVED
    return reply
