"""Describes a comparison in the terms of the API, together with the results of the state digests."""

from typing import cast

from ostraka.v1.check_pb2 import ComparedReplica, CompareRangeResponse
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.consistency.comparison import Comparison
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.wire.membership_pb2 import Notice


def describe_comparison(
    result: Comparison, hosted: HostedGroup, roster: Roster, board: NoticeBoard
) -> CompareRangeResponse:
    """Return the response to `CompareRange`, without its header."""
    response = CompareRangeResponse(start=result.start, end=result.end, more=result.more, keys=result.keys)
    response.shard_keys = hosted.store.rows
    for node in sorted({*result.voters, *hosted.check.nodes}):
        record = roster.directory.named(node)
        notice = None if record is None else board.of_replica(record.id, hosted.group.id)
        response.replicas.append(_describe_replica(node, result, hosted, notice))
    return response


def _describe_replica(node: str, result: Comparison, hosted: HostedGroup, notice: Notice | None) -> ComparedReplica:
    replica = ComparedReplica(node=node, voter=node in result.voters)
    if notice is not None:
        replica.repair = cast("ComparedReplica.Repair.ValueType", notice.repair)
    if node in result.verdicts.agreeing:
        replica.finding = ComparedReplica.CONSISTENT
    elif node in result.verdicts.differing:
        replica.finding = _finding(is_outvoted=result.verdicts.differing[node])
    elif notice is not None and notice.diverged:
        replica.finding = ComparedReplica.DIVERGED
    elif node in result.failures:
        replica.why = result.failures[node].error.message
    else:
        replica.why = "too few other voters have responded, not counting those that are unconfirmed copies"

    # The result of the state digests replaces that of the rows, unless it is less severe. A more severe finding has a
    # higher number.
    mismatch = hosted.check.mismatches.get(node)
    if mismatch is not None:
        # After a rebuild, the mismatch remains until the replica's next digest. Its notice shows the rebuild sooner.
        is_outdated = mismatch.is_outvoted and notice is not None and not notice.diverged
        finding = _finding(is_outvoted=mismatch.is_outvoted)
        if not is_outdated and finding >= replica.finding:
            replica.finding = finding
            replica.by_digest = True
            replica.why = ""
    return replica


def _finding(*, is_outvoted: bool) -> ComparedReplica.Finding.ValueType:
    return ComparedReplica.DIVERGED if is_outvoted else ComparedReplica.NO_MAJORITY
