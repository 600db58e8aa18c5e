"""The base class of an attempt at a two-phase commit, for one transaction or for a batch."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from enum import Enum
from functools import partial

from ostraka._util.clock import Interrupt, interruptible
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.transaction_pb2 import Attempt, CommitRequest, CommitResponse, Part, Staged
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.conditions import is_caused_by_value, is_claimed, is_transient
from ostraka_server.replica.calls.stamping import actor_of
from ostraka_server.routing.coordination.scatter import Slice
from ostraka_server.routing.coordination.txn.outages import Outages
from ostraka_server.routing.coordination.txn.plan import never_true
from ostraka_server.routing.gateway.shard_client import ShardClient
from ostraka_server.rules.commands.members import dated


class RetryReason(Enum):
    """Why a transaction attempt had no effect although the next one may succeed.

    The names are labels in the metrics.
    """

    MOVED = "a shard was split, or its leader has changed or is down"
    CLAIMED = "another transaction holds some of the same keys"
    GUESSED = "a compare had a different outcome than expected"


class Run(ABC):
    """Sends the requests of one attempt at a two-phase commit, and records which shards must release their keys."""

    def __init__(
        self, shards: ShardClient, call: Call, attempt: Attempt, slices: Sequence[Slice], participants: Sequence[int]
    ) -> None:
        """Set up an attempt. `participants` has the indexes of those `slices` in which it stages a part."""
        self._shards = shards
        self._call = call
        self.attempt = attempt
        self._slices = slices
        self._participants = participants
        self._awaited: set[int] = set()
        """The shards whose response is outstanding, by their index in key order. A write's commit does not count."""
        self._is_abandoned = False  # This is set if an awaited shard goes down. No commit may be sent then.
        self.staged: dict[int, Staged] = {}
        """The parts that may have been staged, by the shard's index in key order."""
        self.commit_sent = False
        """Whether the commit request of a transaction that writes was sent."""
        self.committed = False  # This is set only if this attempt, and not an earlier one, has committed a write.
        self.in_doubt = False
        """Whether the commit request was sent and its outcome is unknown.

        A read-only transaction is never in doubt, because aborting it is always safe.
        """
        self._seen_time = call.parsed.seen_time
        """The highest logical time of the client and of the stages. The commit must not be earlier."""
        self.transactions = call.size
        """The number of transactions that get their outcome from this attempt, if it is the last one."""

    @abstractmethod
    async def _stage_and_commit(self) -> Reply | RetryReason:
        """Send the stages and then the commit, unless the attempt has failed or was abandoned by then."""

    @abstractmethod
    async def _reply(self, commit: CommitResponse) -> Reply:
        """Build the client's reply from the commit of this attempt, or of an earlier one."""

    async def saved_reply(self) -> Reply | None:
        """Return the reply that the client's session has saved for this write, if any.

        A saved reply takes precedence over any new attempt at the transaction, which must be applied only once.
        This sends a commit whose check always fails, so it has no effect.
        """
        key = self.attempt.anchor
        check = Part.Check(compares=[never_true(b"\0")], expected=Part.Check.ALL_HOLD)
        request = CommitRequest(attempt=self.attempt, part=Part(checks=[check]), start=key, end=key + b"\0")
        reply = await self._send(self._in_session(request))
        if reply.HasField("commit"):
            return await self._reply(reply.commit)
        if is_caused_by_value(reply):  # The commit has no operations, so this is an error that the session has saved.
            reply.error.detail.never_done = True
            return reply
        if reply.HasField("stage") or reply.HasField("error"):
            return None
        return reply  # The session saved this result when all keys of the write were still in one shard.

    async def run(self, outages: Outages) -> Reply | RetryReason:
        """Run two-phase commit once. Return the reply, or the reason why the transaction must be retried.

        The attempt takes no claims while one of its shards is down, and ends if one fails. Its claims would otherwise
        block the healthy shards during the outage.
        """
        keys = (self._slices[index].start for index in self._participants)
        are_shards_up = await outages.wait_for(keys, self._call.deadline)
        if not are_shards_up:
            return RetryReason.MOVED

        async with interruptible() as interrupt:
            with outages.watch(self._awaited_with_claims, partial(self._abandon, interrupt)):
                return await self._stage_and_commit()
        return RetryReason.MOVED  # `_abandon` has interrupted the block.

    def _abandon(self, interrupt: Interrupt) -> None:
        # The interrupt takes effect one iteration later. The flag prevents a commit meanwhile, which would leave a
        # write in doubt.
        self._is_abandoned = True
        interrupt.fire()

    def _awaited_with_claims(self) -> Collection[bytes]:
        """Return a key of each shard for which the attempt waits while it may have claims in another shard."""
        return [self._slices[index].start for index in self._awaited if self.staged.keys() - {index}]

    def _in_session(self, request: CommitRequest) -> Command:
        """Return a commit with the client's session and sequence number, by which the anchor recognizes a retry."""
        write = self._call.parsed
        return Command(
            commit=request, client=write.client, sequence=write.sequence, answered_below=write.answered_below
        )

    async def _send_part(self, index: int, command: Command) -> Reply:
        """Send a request that cannot commit a write, and that may therefore be abandoned if its shard is down."""
        self._awaited.add(index)
        try:
            return await self._send(command)
        finally:
            self._awaited.discard(index)

    async def _send(self, command: Command) -> Reply:
        """Send a request on behalf of the transaction's user, whom each shard compares with the owners of leases."""
        actor = actor_of(self._call.parsed)
        if actor is not None:
            command.actor.CopyFrom(actor)
        if command.HasField("commit"):
            command.seen_time = self._seen_time

        reply = await self._shards.request(command, self._call.deadline)
        self._seen_time = max(self._seen_time, reply.stage.header.time)
        return reply

    def _record_commit(self, parts: Iterable[Staged], commit: CommitResponse) -> None:
        """Replace `staged` with the same parts as this attempt's commit record has them."""
        self.staged = dict(zip(self.staged, dated(parts, commit.time, commit.origins), strict=True))


def retry_reason_or_error(reply: Reply) -> Reply | RetryReason:
    """Return the reason to retry a cross-shard transaction after a shard's error, or the error if it is final."""
    if is_claimed(reply):
        return RetryReason.CLAIMED
    if is_transient(reply):
        return RetryReason.MOVED
    return reply
