"""Keeps this node's replicas informed of the replicas that the other nodes of the directory have."""

from collections.abc import Mapping

from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.hosting.reports import GroupReports


class PeerReplicas:
    """Gives each group its peers and the names under which they are reached.

    Every admitted node is a peer in the system group. The peers in a shard are its voters and the nodes that report a
    replica of it, so that the heartbeats of a shard do not grow with the cluster.
    """

    def __init__(self, roster: Roster, reports: GroupReports, groups: Mapping[int, Group]) -> None:
        """Start following the directory. `groups` is a live mapping by group number."""
        self._roster = roster
        self._reports = reports
        self._groups = groups
        self._system_names: dict[ReplicaId, str] = {}
        self._shard_names: dict[ReplicaId, str] = {}
        """One mapping serves all shards, because a node has the same replica id in each of them."""
        self._update()
        roster.listeners.append(self._update)

    def names_in(self, group: int) -> Mapping[ReplicaId, str]:
        """Return a live mapping from each reachable replica of a group to its node."""
        return self._system_names if group == SYSTEM_GROUP else self._shard_names

    def introduce(self, group: Group) -> None:
        """Give a group its current peers."""
        if group.id == SYSTEM_GROUP:
            group.set_peers(node.system_replica for node in self._roster.directory.admitted)
        else:
            group.set_peers(self._reports.replicas(group.id))

    def _update(self) -> None:
        # If a new node replaces another one under the same name, that name reaches only the new node.
        self._system_names.clear()
        self._shard_names.clear()
        for node in (*self._roster.directory.occupants.values(), self._roster.own):
            self._system_names[node.replica_in(SYSTEM_GROUP)] = node.name
            self._shard_names[node.replica_in(FIRST_GROUP)] = node.name  # The first shard stands for all of them.

        # A shard's peers come from the reports, so those of removed nodes must be dropped first.
        self._reports.expire()
        for group in self._groups.values():
            self.introduce(group)
