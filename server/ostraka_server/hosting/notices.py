"""Describes this node's replicas to the other nodes, and interprets their notices (`membership/notices.py`)."""

from __future__ import annotations

from collections.abc import Callable

from ostraka_server.disk.log import MAX_GROUPS
from ostraka_server.epochs import encode_voters
from ostraka_server.gateway.routing import SHARDS, Shard, ShardDescriptor
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.membership.directory import Directory
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.snapshots.sink import Sources
from ostraka_server.wire.membership_pb2 import Notice


def notice_of(hosted: HostedGroup, split_revision: int, move_waits_for: str) -> Notice:
    """Return the current state of a replica. `split_revision` is the revision at which its shard was split off."""
    group = hosted.group
    replica, machine = group.replica, group.machine
    received_bytes, snapshot_bytes = hosted.sink.progress
    notice = Notice(
        group=group.id,
        epoch=replica.configuration.epoch,
        voters=encode_voters(group.voters),
        epoch_began=replica.configuration.began,
        round=replica.ballot.round,
        serving=replica.serving and not group.is_sealing,  # The seal may name voters that this notice does not.
        decided_through=replica.decided_through,
        has_store=group.has_own_store,
        store_bytes=hosted.store_bytes,
        received_bytes=received_bytes,
        snapshot_bytes=snapshot_bytes,
        move_waits_for=move_waits_for,
    )
    if not group.lost:
        notice.start, notice.end = machine.key_range.range
        notice.split_slot, notice.split_revision = machine.key_range.began, split_revision
        notice.feature_level, notice.applied_slot = machine.level, machine.applied_slot
    return notice


def describes_group(notice: Notice) -> bool:
    """Return whether a notice has a valid group number and key range, because its replica has the group's state."""
    if not (notice.has_store or notice.serving):
        return False
    if notice.group in SHARDS:
        return not notice.start
    return notice.group < MAX_GROUPS and bool(notice.start) and notice.split_slot > 0


def reported_shards(
    board: NoticeBoard, directory: Directory, is_wanted: Callable[[Notice], bool]
) -> dict[int, ShardDescriptor]:
    """Return a descriptor for each group with a wanted notice, taken from the notice with the latest ballot."""
    names = {node.id: node.name for node in directory.admitted}
    latest: dict[int, tuple[Notice, str]] = {}
    for node, notices in board.current():
        for notice in notices.replicas if node in names else ():
            if is_wanted(notice) and describes_group(notice):
                known = latest.get(notice.group)
                if known is None or _recency(notice) > _recency(known[0]):
                    latest[notice.group] = notice, names[node]
    return {group: _descriptor(notice, sender) for group, (notice, sender) in latest.items()}


def snapshot_sources(board: NoticeBoard, roster: Roster, group: int) -> Sources:
    """Return the other replicas of a group that report a store, and the leader among them."""
    others = (node for node in roster.directory.admitted if node.id != roster.own.id)
    notices = {node.replica_in(group): board.of_replica(node.id, group) or Notice() for node in others}
    with_store = [replica for replica, notice in notices.items() if notice.has_store]
    leaders = (replica for replica in with_store if notices[replica].serving)
    return Sources(max(leaders, key=lambda replica: notices[replica].round, default=None), with_store)


def _recency(notice: Notice) -> tuple[int, bool, int]:
    return notice.epoch, notice.serving, notice.round


def _descriptor(notice: Notice, sender: str) -> ShardDescriptor:
    shard = Shard(SHARDS.get(notice.group, notice.group), notice.group, notice.start, notice.end, notice.split_revision)
    voters = tuple(sorted(voter.node for voter in notice.voters))
    return ShardDescriptor(shard, notice.epoch, voters, sender if notice.serving else None)
