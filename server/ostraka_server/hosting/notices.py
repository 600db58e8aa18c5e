"""Describes this node's replicas to the other nodes (`membership/notices.py`)."""

from __future__ import annotations

from ostraka_server.epochs import encode_voters
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.wire.membership_pb2 import Notice


def notice_of(hosted: HostedGroup, split_revision: int) -> Notice:
    """Return the current state of a replica. `split_revision` is the revision at which its shard was split off."""
    group = hosted.group
    replica, machine = group.replica, group.machine
    received_bytes, snapshot_bytes = hosted.sink.progress
    notice = Notice(
        group=group.id,
        epoch=replica.epoch,
        voters=encode_voters(group.voters),
        round=replica.ballot.round,
        serving=replica.serving,
        decided_through=replica.decided_through,
        has_store=hosted.has_own_store,
        store_bytes=hosted.store_bytes,
        received_bytes=received_bytes,
        snapshot_bytes=snapshot_bytes,
    )
    if not group.lost:
        notice.start, notice.end = machine.key_range.range
        notice.split_slot, notice.split_revision = machine.key_range.began, split_revision
        notice.feature_level, notice.applied_slot = machine.level, machine.applied_slot
    return notice
