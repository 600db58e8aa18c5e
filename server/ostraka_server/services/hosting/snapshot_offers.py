"""Decides to which replicas of its group a replica sends a snapshot."""

from collections.abc import Callable, Mapping

from ostraka_server.base.values import Ballot, ReplicaId
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.snapshots.messages import RequestChunk, WantSnapshot
from ostraka_server.replica.shard.snapshots.source import SnapshotSource
from ostraka_server.services.hosting.node_parts import NodeParts
from ostraka_server.services.hosting.replica_store import ReplicaStore
from ostraka_server.wire.membership_pb2 import WaitingCopy


class SnapshotOffers:
    """Passes a request to `SnapshotSource` only if this replica may send a snapshot, and the receiver can use it."""

    def __init__(
        self, group: Group, files: ReplicaStore, source: SnapshotSource, node: NodeParts, store_bytes: Callable[[], int]
    ) -> None:
        self._group = group
        self._files = files
        self._source = source
        self._node = node
        self._store_bytes = store_bytes
        self.declined_by: Mapping[str, WaitingCopy] = {}
        """The nodes that report no room for a snapshot of this group."""

    def note_declined(self, copies: Mapping[str, WaitingCopy]) -> None:
        """Record the nodes that currently report no room for a snapshot of this group."""
        self.declined_by = copies

    def offer(self, to: ReplicaId, ballot: Ballot) -> None:
        """Offer a snapshot to a replica that has requested truncated entries."""
        notice = self._node.services.peer_notices(self._group.id).get(to)
        has_other_source = notice is not None and notice.snapshot_source not in (0, self._group.replica.id)
        may_send = not (self._group.replica.is_frozen or self._group.is_verifying)
        if may_send and not has_other_source and self._may_fit(to):
            self._source.offer(to, ballot)

    def receive(self, sender: ReplicaId, message: WantSnapshot | RequestChunk) -> None:
        """Handle another replica's request for a snapshot, or for a part of one."""
        if self._group.replica.is_frozen:  # A recovery may replace this replica's state.
            return

        has_accepted_offer = isinstance(message, RequestChunk)
        if has_accepted_offer or self._may_fit(sender):
            self._source.receive(sender, message)

    def _may_fit(self, receiver: ReplicaId) -> bool:
        """Return whether a snapshot may fit on the receiver's disk, and is therefore worth offering.

        If the receiver has declined one as too large, that snapshot must first expire, and the store must have shrunk.
        """
        declined = self.declined_by.get(self._group.names.get(receiver, ""))
        if declined is None or declined.size_bytes <= declined.room_bytes:
            return True
        has_expired = self._source.needed_from is None
        return has_expired and self._store_bytes() + self._files.store.slack_bytes <= declined.room_bytes
