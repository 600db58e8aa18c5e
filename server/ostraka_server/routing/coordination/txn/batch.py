"""Runs one attempt at a batch of cross-shard transactions, with one stage per participant and one commit.

The attempt never waits for a claim. `DESIGN.md` has the rules, under "Batches".
"""

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.transaction_pb2 import Attempt, CommitRequest, CommitResponse, Staged, StageRequest, StageResponse
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.conditions import is_transient
from ostraka_server.routing.coordination.scatter import fan_out
from ostraka_server.routing.coordination.txn.batch_plan import BatchPlan, committed_members, merge
from ostraka_server.routing.coordination.txn.plan import ANCHOR
from ostraka_server.routing.coordination.txn.run import RetryReason, Run, retry_reason_or_error
from ostraka_server.routing.gateway.shard_client import ShardClient
from ostraka_server.rules.commands.members import committed_parts


class BatchRun(Run):
    """One attempt at a batch of cross-shard transactions, each of which commits or is skipped on its own."""

    def __init__(self, shards: ShardClient, call: Call, plan: BatchPlan, attempt: Attempt) -> None:
        super().__init__(shards, call, attempt, plan.slices, plan.participants)
        self._plan = plan
        self._responses: dict[int, StageResponse] = {}

    async def _stage_and_commit(self) -> Reply | RetryReason:
        may_continue = await fan_out(map(self._stage, self._participants))
        if not all(may_continue) or self._is_abandoned:
            return RetryReason.MOVED

        # Even a batch without a remaining member commits, so that the session saves the skips. A delayed copy of the
        # batch could otherwise apply a member that the client has sent again.
        request = CommitRequest(attempt=self.attempt, start=self.attempt.anchor, end=self._slices[ANCHOR].end)
        # `record_stages` also removes the skipped members from the anchor's part, so it precedes the copy below.
        self._plan.record_stages(self._responses, request.others)
        request.part.CopyFrom(self._plan.parts[ANCHOR])
        request.staged.extend(self.staged.values())

        # The commit has four outcomes: it is rejected, it stays in doubt, or this or an earlier attempt has committed.
        # The flags are set first, because the call can time out or be cancelled while the commit is in flight.
        self.commit_sent = True
        self.in_doubt = True
        reply = await self._send(self._in_session(request))
        self.in_doubt = reply.HasField("error") and not reply.error.detail.surely_not_done
        if not reply.HasField("commit"):
            was_rejected = reply.HasField("error") and not self.in_doubt
            return retry_reason_or_error(reply) if was_rejected else reply

        # The session may have returned the commit of an earlier attempt. This one must then be aborted.
        self.committed = reply.commit.attempt == self.attempt
        if self.committed:
            # The parts are in the order of `request.staged`, which is that of `self.staged`.
            self._record_commit(committed_parts(request, committed_members(reply.commit)), reply.commit)
        return await self._reply(reply.commit)

    async def _stage(self, index: int) -> bool:
        """Stage one shard's part, and return whether the attempt can continue."""
        keys = self._slices[index]
        request = StageRequest(attempt=self.attempt, part=self._plan.parts[index], start=keys.start, end=keys.end)
        # The part is recorded before it is sent, so that it is also aborted if the call ends before the response.
        self.staged[index] = Staged(start=keys.start, end=keys.end)

        reply = await self._send_part(index, Command(stage=request))
        if reply.HasField("stage"):
            self.staged[index].group = reply.stage.group
            self.staged[index].slot = reply.stage.slot
            self._responses[index] = reply.stage
            return True

        if is_transient(reply):  # The whole batch is tried again.
            return False

        # An error such as an exceeded quota may concern only one member. The attempt continues and skips the members
        # of this part, each of which gets its own result when it is sent again.
        del self.staged[index]
        return True

    async def _reply(self, commit: CommitResponse) -> Reply:
        """Build the batch's reply, and deduct the skipped members from the number of finished transactions."""
        reply = Reply()
        try:
            merge(self._call.parsed.cross_shard_txns, commit, reply.txns)
        except LookupError:  # The session has saved the commit of another batch under this sequence number.
            return errors.sequence_reused()
        reply.txns.reserved.extend(member for member in self._plan.reserved if member in reply.txns.skipped)
        self.transactions -= len(reply.txns.skipped)
        return reply
