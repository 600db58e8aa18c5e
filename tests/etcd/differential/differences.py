"""The accepted differences between Ostraka and etcd 3.4. docs/reference/differences-from-etcd.md describes them.

Three more differences depend on the state of the store, so the runner avoids them:

- A repeated Lock or Campaign with the same lease rewrites its key, which takes a revision. In etcd, it takes none.
- A waiter whose key is deleted fails immediately. In etcd 3.4, it keeps waiting, and may then report success.
- etcd confirms the cancellation of a watch that a compaction has already ended. Ostraka ignores it.
"""

from collections.abc import Iterable
from itertools import product

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.programs import LONG_TTL_S, Step, in_range
from tests.etcd.differential.runner import Failure, Observation, messages_in


def excluded(step: Step, compacted: int) -> str | None:
    """Return the reason why the servers may treat a step differently, or None if they must agree."""
    for part in messages_in(step.request):
        if isinstance(part, pb.WatchCreateRequest) and part.start_revision == compacted:
            return "etcd 3.4 loses the deletions at the compaction revision, at an unpredictable time"
        if isinstance(part, pb.WatchCreateRequest) and part.start_revision < 0:
            return "etcd 3.4 creates and then cancels such a watch, while etcd 3.5 and Ostraka reject it"
        if isinstance(part, pb.RangeRequest) and part.sort_target and not part.sort_order and part.limit > 0:
            return "without a sort order, etcd may apply the limit before it sorts"
        if isinstance(part, pb.RangeRequest) and step.method == "Txn" and part.revision < 0:
            return "etcd reports a negative revision as compacted, but only in a transaction"
        if isinstance(part, pb.TxnRequest) and any(map(_has_unchecked_overlap, (part.success, part.failure))):
            return "etcd overlooks some puts of a key that the same transaction deletes, and Ostraka rejects all"
    return None


def _has_unchecked_overlap(branch: Iterable[pb.RequestOp]) -> bool:
    """Return whether a put overlaps a delete that has no end, or a delete in a later nested transaction."""
    parts = [(at, each.HasField("request_txn"), part) for at, each in enumerate(branch) for part in messages_in(each)]
    puts, deletes = (
        [each for each in parts if isinstance(each[2], kind)] for kind in (pb.PutRequest, pb.DeleteRangeRequest)
    )
    return any(
        put_at != delete_at
        and in_range(put.key, delete.key, delete.range_end)
        and (delete.range_end == b"\0" or (put_at < delete_at and put_is_nested and delete_is_nested))
        for (put_at, put_is_nested, put), (delete_at, delete_is_nested, delete) in product(puts, deletes)
    )


def comparable(observation: Observation) -> Observation:
    """Remove the details that identify a server, depend on time or have no defined order."""
    if isinstance(observation, Failure):
        return observation
    for part in messages_in(observation):
        match part:
            case pb.ResponseHeader():
                part.cluster_id, part.member_id = min(part.cluster_id, 1), min(part.member_id, 1)
                part.raft_term = min(part.raft_term, 1)
            case pb.LeaseTimeToLiveResponse():
                part.keys.sort()
                if part.grantedTTL - LONG_TTL_S / 2 < part.TTL <= part.grantedTTL:
                    part.TTL = part.grantedTTL
            case pb.LeaseLeasesResponse():
                part.leases.sort(key=lambda lease: lease.ID)
    return observation
