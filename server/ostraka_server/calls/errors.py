"""Builds the error replies of a node. Each message names the problem and the remedy.

An error says that the request was definitely not applied, unless its function sets `surely_not_done` otherwise.
`conditions.py` has the status codes and reasons.
"""

from __future__ import annotations

from collections.abc import Sequence

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls.conditions import Condition
from ostraka_server.commands.results import Rejected

_REJECTIONS = {
    Reason.INVALID: Condition.INVALID,
    Reason.TOO_LARGE: Condition.TOO_LARGE,
    Reason.COMPACTED: Condition.COMPACTED,
    Reason.FUTURE_REVISION: Condition.FUTURE_REVISION,
    Reason.EXPIRED: Condition.SESSION_EXPIRED,
    Reason.NO_SUCH_LEASE: Condition.NO_SUCH_LEASE,
    Reason.FENCED: Condition.FENCED,
    Reason.WRONG_SHARD: Condition.WRONG_SHARD,
    Reason.CLAIMED: Condition.CLAIMED,
    Reason.NOT_LEADER: Condition.COORDINATOR_CHANGED,
}
"""Maps the state machine's error reasons, which are stored in sessions and state digests, to each `Condition`."""


def rejected(result: Rejected) -> Reply:
    """Convert an error from validation or from the state machine."""
    condition = _REJECTIONS[result.reason]
    return condition.reply(result.message, compact_revision=result.compact_revision, token=result.token)


# The request itself


def invalid(message: str) -> Reply:
    """The request is malformed and can never succeed."""
    return Condition.INVALID.reply(message)


def too_large(message: str) -> Reply:
    """A limit is exceeded; the message names it."""
    return Condition.TOO_LARGE.reply(message)


def several_shards(kind: str, shards: Sequence[int]) -> Reply:
    """A request that is limited to one shard spans several.

    The message names only the first and the last shard, because the request may have no keys in those between.
    """
    return invalid(
        f"the {kind} request spans shards {shards[0]} and {shards[-1]}: send a separate request for each shard"
    )


def future_revision(message: str) -> Reply:
    """This replica has not reached the revision yet."""
    return Condition.FUTURE_REVISION.reply(message)


def no_such_shard(shard: int) -> Reply:
    """The shard layout has no shard with this number."""
    return Condition.NO_SUCH_SHARD.reply(f"there is no shard {shard}")


def no_such_node(node: str) -> Reply:
    """The group has no replica on that node."""
    return Condition.NO_SUCH_NODE.reply(
        f"node {node!r} has no replica of the shard: see `ostraka members` for the node names"
    )


def fenced(message: str, token: int) -> Reply:
    """A fenced write's lock is not held with its token. `token` is the current one, or 0 if the lock is free."""
    return Condition.FENCED.reply(message, token=token)


def answer_lost() -> Reply:
    """An earlier attempt of this write was applied, but its response was too large to keep."""
    message = (
        "the write was applied by an earlier attempt, but the keys and values in its response were too large to "
        "keep for a retry: read the keys instead of repeating the write"
    )
    return Condition.RESPONSE_LOST.reply(message, surely_not_done=False)


def deadline(*, surely_not_done: bool) -> Reply:
    """The call's own deadline passed."""
    outcome = (
        "the request had no effect" if surely_not_done else "whether the request took or will take effect is unknown"
    )
    return Condition.DEADLINE.reply(f"the deadline passed; {outcome}", surely_not_done=surely_not_done)


def cancelled() -> Reply:
    """The caller cancelled the call."""
    message = "the caller cancelled the request; whether it took or will take effect is unknown"
    return Condition.CANCELLED.reply(message, surely_not_done=False)


# Feature levels


def needs_upgrade(what: str, level: int) -> Reply:
    """The request uses a feature above the shard's feature level."""
    return Condition.LEVEL_TOO_LOW.reply(
        f"{what} needs feature level {level}: upgrade every node, then run `ostraka upgrade --finish`"
    )


def newer_request(node: str) -> Reply:
    """The request cannot be executed, and it contains fields that only a newer release defines."""
    return Condition.RELEASE_TOO_OLD.reply(
        f"the request uses a feature that the release on node {node} does not have: upgrade the node"
    )


def upgrade_blocked(level: int, missing: Sequence[str]) -> Reply:
    """The cluster cannot be raised to the feature level yet."""
    return Condition.UPGRADE_BLOCKED.reply(
        f"the cluster cannot be raised to feature level {level} yet: {'; '.join(missing)}"
    )


# Routing and leadership


def wrong_shard(message: str) -> Reply:
    """The key belongs to another shard. Gateways reroute calls, so callers see this only if they cannot."""
    return Condition.WRONG_SHARD.reply(message)


def not_leader(shard: int, leader: str, address: str) -> Reply:
    """Another node is the leader. This is returned only for calls that a gateway has already forwarded."""
    message = f"shard {shard} is led by {leader} at {address}: send the request there"
    return Condition.NOT_LEADER.reply(message, leader_node=leader, leader_address=address)


def no_leader(shard: int) -> Reply:
    """No leader is known, and the call has timed out or cannot wait."""
    return Condition.NO_LEADER.reply(
        f"this node knows of no leader for shard {shard}; a majority of its replicas may be down or unreachable: "
        "try again"
    )


def no_read_index() -> Reply:
    """This node cannot get a read index, so the caller should send the read to another node."""
    return Condition.NO_READ_INDEX.reply(
        "this node cannot confirm with the shard's leader that its data is current, and may be partitioned "
        "from it: send the request to another node"
    )


def connection_lost(node: str, *, surely_not_done: bool) -> Reply:
    """The connection to the node to which the call was forwarded was lost."""
    outcome = "the request had no effect" if surely_not_done else "whether the write took effect is unknown"
    message = f"the connection to the leader, node {node}, was lost; {outcome}"
    return Condition.CONNECTION_LOST.reply(message, surely_not_done=surely_not_done)


def outcome_unknown(shard: int) -> Reply:
    """The replica that proposed the write was rebuilt from a snapshot, which does not identify individual writes."""
    message = f"the replica of shard {shard} was rebuilt from a snapshot; whether the write took effect is unknown"
    return Condition.REPLICA_REBUILT.reply(message, surely_not_done=False)


# Cross-shard transactions


def claimed(message: str) -> Reply:
    """The request conflicts with the claims (intents) of a cross-shard transaction.

    Ordinary calls wait for the claims to be released. Only other cross-shard transactions receive this error.
    """
    return Condition.CLAIMED.reply(message)


def still_claimed() -> Reply:
    """A read has waited too long for a cross-shard transaction to finish."""
    return Condition.STILL_CLAIMED.reply(
        "an unfinished cross-shard transaction holds keys that this request reads, and one of its shards may "
        "have no leader: try again, and check `ostraka txns`"
    )


def batch_would_wait() -> Reply:
    """Return the error for a batch of puts that would have to wait for a leader or a cross-shard transaction.

    The puts come from several callers, and waiting would delay all of them, so each is then sent separately. Only nodes
    receive this error.
    """
    return Condition.BATCH_WOULD_WAIT.reply(
        "the batched puts would have to wait for a leader or for a cross-shard transaction: send each put separately"
    )


def batch_blocked() -> Reply:
    """A client's batch has waited too long for a cross-shard transaction. The SDK then sends each call separately."""
    return Condition.BATCH_BLOCKED.reply(
        "an unfinished cross-shard transaction holds some of the keys in this batch: send each request separately"
    )


# The node and its streams


def overloaded(what: str) -> Reply:
    """A bounded queue is full."""
    return Condition.QUEUE_FULL.reply(f"{what} is full: try again in {Condition.QUEUE_FULL.retry_after_ms} ms")


def disk_low(directory: str, free_bytes: int, needed_bytes: int) -> Reply:
    """A write would use the reserved disk space that the node needs to keep running."""
    return Condition.DISK_LOW.reply(
        f"the disk of {directory} has {free_bytes} bytes free, but writes need {needed_bytes} "
        "(disk_reserve_bytes plus one log segment): create free space or enlarge the disk, and writes resume "
        "automatically"
    )


def responses_unread(bytes_max: int) -> Reply:
    """The client does not read its replies. This ends the stream, and calls in flight may still take effect."""
    message = (
        f"the unread responses on this stream exceed unsent_bytes_per_stream_max ({bytes_max} bytes): read "
        "responses sooner, or request less data at a time"
    )
    return Condition.RESPONSES_UNREAD.reply(message, surely_not_done=False)


def stream_expired(grace_ms: int) -> Reply:
    """The client keeps using a stream that it was asked to replace. This ends the stream, like `responses_unread`."""
    message = (
        f"the stream was still open connection_age_grace_ms ({grace_ms} ms) after the node asked the client to "
        "retire it: open a new stream"
    )
    return Condition.STREAM_EXPIRED.reply(message, surely_not_done=False)


def not_ready(missing: str) -> Reply:
    """The cluster is still being formed."""
    return Condition.FORMING.reply(
        f"the cluster is still forming and is waiting for {missing}: start every node, then try again"
    )


def loading() -> Reply:
    """The node has just started and is still opening its stores."""
    return Condition.LOADING.reply("the node is still loading its data: try again, or use another node")


def shutting_down(node: str) -> Reply:
    """The node is stopping and accepts no new requests."""
    return Condition.SHUTTING_DOWN.reply(f"node {node} is shutting down: send the request to another node")


# Administration


def transfer_busy(shard: int, why: str) -> Reply:
    """The leader cannot start a transfer of leadership now, but soon will be able to."""
    return Condition.TRANSFER_BUSY.reply(f"leadership of shard {shard} cannot be transferred now: {why}")


def transfer_failed(shard: int, node: str, why: str, *, surely_not_done: bool) -> Reply:
    """The target of a transfer did not become the leader in time."""
    outcome = "was abandoned" if surely_not_done else "has an unknown outcome"
    message = f"the transfer of shard {shard} to {node} {outcome}: {why}"
    return Condition.TRANSFER_FAILED.reply(message, surely_not_done=surely_not_done)


def no_shard_number(shard: int) -> Reply:
    """A split has to wait until the system group has allocated a number for the child shard."""
    return Condition.NO_SHARD_NUMBER.reply(
        f"shard {shard} cannot be split yet, because no number has been allocated for the new shard: check that "
        "the system group has a leader with free disk space and is at the latest feature level (see `ostraka "
        "upgrade`), then try again"
    )


def split_interrupted(shard: int) -> Reply:
    """The node proposed a split, and lost the leadership before the split was decided."""
    message = f"the leader of shard {shard} changed; whether the shard was split is unknown: see `ostraka shards`"
    return Condition.SPLIT_INTERRUPTED.reply(message, surely_not_done=False)
