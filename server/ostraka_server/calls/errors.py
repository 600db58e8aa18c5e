"""Builds the errors that a node returns to callers.

Each error has a gRPC status code, a reason, and a flag that says whether the request was definitely not applied. Its
message names the problem and the remedy.
"""

from __future__ import annotations

from collections.abc import Sequence

from ostraka.errors import Status
from ostraka.v1.common_pb2 import ErrorDetail, Reason
from ostraka.v1.exchange_pb2 import Error, Reply

RETRY_AFTER_OVERLOAD_MS = 50
RETRY_AFTER_DISK_MS = 1000


def _failure(code: int, message: str, detail: ErrorDetail) -> Reply:
    return Reply(error=Error(code=code, message=message, detail=detail))


def invalid(message: str) -> Reply:
    """The request is malformed and can never succeed."""
    return _failure(Status.INVALID_ARGUMENT, message, ErrorDetail(reason=Reason.INVALID, surely_not_done=True))


def too_large(message: str) -> Reply:
    """A limit is exceeded; the message names it."""
    return _failure(Status.INVALID_ARGUMENT, message, ErrorDetail(reason=Reason.TOO_LARGE, surely_not_done=True))


def compacted(message: str, compact_revision: int) -> Reply:
    """The revision is older than `compact_revision`, the oldest one that is kept."""
    detail = ErrorDetail(reason=Reason.COMPACTED, surely_not_done=True, compact_revision=compact_revision)
    return _failure(Status.OUT_OF_RANGE, message, detail)


def future_revision(message: str) -> Reply:
    """This replica has not reached the revision yet."""
    return _failure(Status.OUT_OF_RANGE, message, ErrorDetail(reason=Reason.FUTURE_REVISION, surely_not_done=True))


def no_such_lease(message: str) -> Reply:
    """The lease that a request names was never granted, or has ended."""
    return _failure(Status.NOT_FOUND, message, ErrorDetail(reason=Reason.NO_SUCH_LEASE, surely_not_done=True))


def fenced(message: str, token: int) -> Reply:
    """A fenced write's lock is not held with its token. `token` is the current one, or 0 if the lock is free."""
    detail = ErrorDetail(reason=Reason.FENCED, surely_not_done=True, token=token)
    return _failure(Status.FAILED_PRECONDITION, message, detail)


def needs_upgrade(what: str, level: int) -> Reply:
    """The request uses a feature above the shard's feature level."""
    message = f"{what} needs feature level {level}: upgrade every node, then run `ostraka upgrade --finish`"
    return _not_upgraded(message)


def newer_request(node: str) -> Reply:
    """The request cannot be executed, and it contains fields that only a newer release defines."""
    return _not_upgraded(f"the request uses a feature that the release on node {node} does not have: upgrade the node")


def _not_upgraded(message: str) -> Reply:
    return _failure(Status.FAILED_PRECONDITION, message, ErrorDetail(reason=Reason.NOT_UPGRADED, surely_not_done=True))


def expired(message: str) -> Reply:
    """The write's session is unknown, or its sequence is below `answered_below`.

    Only this attempt is known to have had no effect. An earlier attempt may have been applied.
    """
    return _failure(Status.FAILED_PRECONDITION, message, ErrorDetail(reason=Reason.EXPIRED, surely_not_done=True))


def answer_lost() -> Reply:
    """An earlier attempt of this write was applied, but its response was too large to keep."""
    message = (
        "the write was applied by an earlier attempt, but the keys and values in its response were too large to "
        "keep for a retry: read the keys instead of repeating the write"
    )
    return _failure(Status.FAILED_PRECONDITION, message, ErrorDetail(reason=Reason.ANSWER_LOST))


def not_leader(shard: int, leader: str, address: str) -> Reply:
    """Another node is the leader. This is returned only for calls that a gateway has already forwarded."""
    return _failure(
        Status.UNAVAILABLE,
        f"shard {shard} is led by {leader} at {address}: send the request there",
        ErrorDetail(reason=Reason.NOT_LEADER, surely_not_done=True, leader_node=leader, leader_address=address),
    )


def no_leader(shard: int) -> Reply:
    """No leader is known, and the call has timed out or cannot wait."""
    return _failure(
        Status.UNAVAILABLE,
        f"this node knows of no leader for shard {shard}; a majority of its replicas may be down or "
        "unreachable: try again",
        ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=True, retry_after_ms=100),
    )


def no_read_index() -> Reply:
    """This node cannot get a read index, so the caller should send the read to another node."""
    return _failure(
        Status.UNAVAILABLE,
        "this node cannot confirm with the shard's leader that its data is current, and may be partitioned "
        "from it: send the request to another node",
        ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=True),
    )


def still_claimed() -> Reply:
    """A read has waited too long for a cross-shard transaction to finish."""
    return _failure(
        Status.UNAVAILABLE,
        "an unfinished cross-shard transaction holds keys that this request reads, and one of its shards may "
        "have no leader: try again, and check `ostraka txns`",
        ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=True),
    )


def overloaded(what: str) -> Reply:
    """A bounded queue is full."""
    return _failure(
        Status.RESOURCE_EXHAUSTED,
        f"{what} is full: try again in {RETRY_AFTER_OVERLOAD_MS} ms",
        ErrorDetail(reason=Reason.OVERLOADED, surely_not_done=True, retry_after_ms=RETRY_AFTER_OVERLOAD_MS),
    )


def responses_unread(bytes_max: int) -> Reply:
    """The client does not read its replies. This ends the stream, and calls in flight may still take effect."""
    return _failure(
        Status.RESOURCE_EXHAUSTED,
        f"the unread responses on this stream exceed unsent_bytes_per_stream_max ({bytes_max} bytes): read "
        "responses sooner, or request less data at a time",
        ErrorDetail(reason=Reason.OVERLOADED, retry_after_ms=RETRY_AFTER_OVERLOAD_MS),
    )


def stream_expired(grace_ms: int) -> Reply:
    """The client keeps using a stream that it was asked to retire. This ends the stream, like `unread`."""
    return _failure(
        Status.DEADLINE_EXCEEDED,
        f"the stream was still open connection_age_grace_ms ({grace_ms} ms) after the node asked the client to "
        "retire it: open a new stream",
        ErrorDetail(reason=Reason.DEADLINE),
    )


def disk_low(directory: str, free_bytes: int, needed_bytes: int) -> Reply:
    """A write would use the reserved disk space that the node needs to keep running."""
    return _failure(
        Status.RESOURCE_EXHAUSTED,
        f"the disk of {directory} has {free_bytes} bytes free, but writes need {needed_bytes} "
        "(disk_reserve_bytes plus one log segment): create free space or enlarge the disk, and writes resume "
        "automatically",
        ErrorDetail(reason=Reason.OVERLOADED, surely_not_done=True, retry_after_ms=RETRY_AFTER_DISK_MS),
    )


def deadline(*, surely_not_done: bool) -> Reply:
    """The call's own deadline passed."""
    outcome = (
        "the request had no effect" if surely_not_done else "whether the request took or will take effect is unknown"
    )
    detail = ErrorDetail(reason=Reason.DEADLINE, surely_not_done=surely_not_done)
    return _failure(Status.DEADLINE_EXCEEDED, f"the deadline passed; {outcome}", detail)


def no_shard_number(shard: int) -> Reply:
    """A split has to wait until the system group has allocated a number for the child shard."""
    return _failure(
        Status.UNAVAILABLE,
        f"shard {shard} cannot be split yet, because no number has been allocated for the new shard: check that "
        "the system group has a leader with free disk space and is at the latest feature level (see `ostraka "
        "upgrade`), then try again",
        ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=True, retry_after_ms=100),
    )


def cancelled() -> Reply:
    """The caller cancelled the call."""
    why = "the caller cancelled the request; whether it took or will take effect is unknown"
    return _failure(Status.CANCELLED, why, ErrorDetail())


def connection_lost(node: str, *, surely_not_done: bool) -> Reply:
    """The connection to the node to which the call was forwarded was lost."""
    outcome = "the request had no effect" if surely_not_done else "whether the write took effect is unknown"
    detail = ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=surely_not_done, retry_after_ms=100)
    return _failure(Status.UNAVAILABLE, f"the connection to the leader, node {node}, was lost; {outcome}", detail)


def outcome_unknown(shard: int) -> Reply:
    """The replica that proposed the write was rebuilt from a snapshot, which does not identify individual writes."""
    detail = ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=False, retry_after_ms=100)
    message = f"the replica of shard {shard} was rebuilt from a snapshot; whether the write took effect is unknown"
    return _failure(Status.UNAVAILABLE, message, detail)


def shutting_down(node: str) -> Reply:
    """The node is stopping and accepts no new requests."""
    detail = ErrorDetail(reason=Reason.SHUTTING_DOWN, surely_not_done=True)
    return _failure(Status.UNAVAILABLE, f"node {node} is shutting down: send the request to another node", detail)


def not_ready(missing: str) -> Reply:
    """The cluster is still being formed."""
    detail = ErrorDetail(reason=Reason.NOT_READY, surely_not_done=True, retry_after_ms=200)
    return _failure(
        Status.UNAVAILABLE,
        f"the cluster is still forming and is waiting for {missing}: start every node, then try again",
        detail,
    )


def loading() -> Reply:
    """The node has just started and is still opening its stores."""
    detail = ErrorDetail(reason=Reason.NOT_READY, surely_not_done=True, retry_after_ms=200)
    return _failure(Status.UNAVAILABLE, "the node is still loading its data: try again, or use another node", detail)


def no_such_shard(shard: int) -> Reply:
    """The layout has no such shard."""
    detail = ErrorDetail(reason=Reason.NO_SUCH_SHARD, surely_not_done=True)
    return _failure(Status.NOT_FOUND, f"there is no shard {shard}", detail)


def wrong_shard(message: str) -> Reply:
    """The key belongs to another shard. Gateways reroute calls, so callers see this only if they cannot."""
    detail = ErrorDetail(reason=Reason.WRONG_SHARD, surely_not_done=True)
    return _failure(Status.UNAVAILABLE, message, detail)


def claimed(message: str) -> Reply:
    """The request conflicts with the claims of a cross-shard transaction.

    Ordinary calls wait for the claims to be released. Only other cross-shard transactions receive this error.
    """
    detail = ErrorDetail(reason=Reason.CLAIMED, surely_not_done=True)
    return _failure(Status.ABORTED, message, detail)


def batch_would_wait() -> Reply:
    """A shared command would keep all of its callers waiting. Only other nodes receive this error."""
    detail = ErrorDetail(reason=Reason.NO_LEADER, surely_not_done=True)
    return _failure(
        Status.UNAVAILABLE,
        "the batched puts would have to wait for a leader or for a cross-shard transaction: send each put separately",
        detail,
    )


def batch_blocked() -> Reply:
    """A client's batch has waited too long for a claim.

    The SDK then sends each call separately. `retry_after_ms` signals that the error applies to this attempt only, so a
    batch with an unknown outcome may be sent again.
    """
    detail = ErrorDetail(reason=Reason.INVALID, surely_not_done=True, retry_after_ms=100)
    message = "an unfinished cross-shard transaction holds some of the keys in this batch: send each request separately"
    return _failure(Status.INVALID_ARGUMENT, message, detail)


def coordinator_changed(message: str) -> Reply:
    """The coordinator of a cross-shard transaction has lost its leadership, so the transaction must be retried."""
    return _failure(Status.ABORTED, message, ErrorDetail(reason=Reason.NOT_LEADER, surely_not_done=True))


def several_shards(kind: str, shards: Sequence[int]) -> Reply:
    """A request that is limited to one shard spans several.

    The message names only the first and the last shard, because the request may have no keys in those between.
    """
    return invalid(
        f"the {kind} request spans shards {shards[0]} and {shards[-1]}: send a separate request for each shard"
    )


def no_such_node(node: str) -> Reply:
    """The group has no replica on that node."""
    detail = ErrorDetail(reason=Reason.NO_SUCH_NODE, surely_not_done=True)
    return _failure(
        Status.NOT_FOUND, f"node {node!r} has no replica of the shard: see `ostraka members` for the node names", detail
    )


def transfer_busy(shard: int, why: str) -> Reply:
    """The leader cannot start a transfer of leadership now, but soon will be able to."""
    detail = ErrorDetail(reason=Reason.OVERLOADED, surely_not_done=True, retry_after_ms=100)
    return _failure(Status.FAILED_PRECONDITION, f"leadership of shard {shard} cannot be transferred now: {why}", detail)


def transfer_failed(shard: int, node: str, why: str, *, surely_not_done: bool) -> Reply:
    """The target of a transfer did not become the leader in time.

    The SDK does not retry this reason. That is intended, because each attempt pauses the shard's writes.
    """
    detail = ErrorDetail(reason=Reason.DEADLINE, surely_not_done=surely_not_done)
    outcome = "was abandoned" if surely_not_done else "has an unknown outcome"
    return _failure(Status.FAILED_PRECONDITION, f"the transfer of shard {shard} to {node} {outcome}: {why}", detail)


def split_interrupted(shard: int) -> Reply:
    """The node proposed a split, and lost the leadership before the split was decided."""
    message = f"the leader of shard {shard} changed; whether the shard was split is unknown: see `ostraka shards`"
    return _failure(Status.UNAVAILABLE, message, ErrorDetail(reason=Reason.NO_LEADER, retry_after_ms=100))


def upgrade_blocked(level: int, missing: Sequence[str]) -> Reply:
    """The cluster cannot be raised to the feature level yet."""
    detail = ErrorDetail(reason=Reason.NOT_UPGRADED, surely_not_done=True)
    return _failure(
        Status.FAILED_PRECONDITION,
        f"the cluster cannot be raised to feature level {level} yet: {'; '.join(missing)}",
        detail,
    )
