"""The complete list of the accepted differences between Ostraka and etcd 3.4. docs/etcd.md describes them for users."""

from __future__ import annotations

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.programs import LONG_TTL_S, Step
from tests.etcd.differential.runner import Failure, Observation, messages_in


def excluded(step: Step, compacted: int) -> str | None:
    """Return the reason why the servers may treat a step differently, or None if they must agree."""
    for part in messages_in(step.request):
        if isinstance(part, pb.WatchCreateRequest) and part.start_revision == compacted:
            return "etcd 3.4 loses the deletions at the compaction revision, at an unpredictable time"
    return None


def comparable(observation: Observation) -> Observation:
    """Remove the details that identify a server, depend on time or have no defined order."""
    if isinstance(observation, Failure):
        return observation
    for part in messages_in(observation):
        match part:
            case pb.ResponseHeader():
                part.cluster_id, part.member_id = bool(part.cluster_id), bool(part.member_id)
                part.raft_term = bool(part.raft_term)
            case pb.LeaseTimeToLiveResponse():
                part.keys.sort()
                if part.grantedTTL - LONG_TTL_S / 2 < part.TTL <= part.grantedTTL:
                    part.TTL = part.grantedTTL
            case pb.LeaseLeasesResponse():
                part.leases.sort(key=lambda lease: lease.ID)
            case pb.WatchResponse():
                _sort_each_revision(part)
    return observation


def _sort_each_revision(response: pb.WatchResponse) -> None:
    """Ostraka orders the events of one revision by key, and etcd by operation."""
    revisions = [event.kv.mod_revision for event in response.events]
    if revisions == sorted(revisions):
        response.events.sort(key=lambda event: (event.kv.mod_revision, event.kv.key))
