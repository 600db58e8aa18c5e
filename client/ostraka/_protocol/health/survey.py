"""Reconciles what the nodes of a cluster report into facts, which `verdict.py` judges. This module does no I/O.

A `Survey` combines three sources, which can disagree: one node's list of `members`, the status that each of the `nodes`
reports about itself, and one node's `report` of the placement. A *group* is a shard or the system group. A shard has
the same number as its group, which the member list calls `group`, and the placement calls `shard`.

The placement is one node's view, and calls a voter live if that node is in contact with it. That says little if the
node is *cut off* from a majority, or has other links than the group's leader. `Survey.placements` corrects it.

A replacement can take the name of a node that still votes, which has then *lost its name*. The placement distinguishes
the two by their ids, but the status under that name is the replacement's.
"""

from collections import Counter
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from ostraka._protocol.health.reports import NodeStatus, NoLink, is_running, linked_nodes, reported_leaders
from ostraka.errors import NodeNotReady, OstrakaError, PermissionDenied, Unauthenticated
from ostraka.v1.cluster_pb2 import Node, NodesResponse, ShardPlacement

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import Member, MembersResponse, ReplicaStatus, StatusResponse

SYSTEM_GROUP = 0


class NodeState(StrEnum):
    """The state of a member. The values appear in `ostraka status`."""

    DOWN = "down"
    DENIED = "denied"
    """The node rejects the credentials of the status request."""
    RUNNING = "running"
    """The node rejects the status request for another reason, such as a rate limit."""
    WRONG_NODE = "wrong node"
    """Another node, or a node of another cluster, responds at the member's address."""
    NOT_READY = "not ready"
    """The node's status says so, or the node rejects the request because it is not ready."""
    UNREACHABLE = "unreachable"
    """The node is running, but the node that listed the members cannot reach it."""
    READY = "ready"


class Finding(NamedTuple):
    """A member, the outcome of the status request to it, and the state that follows from both."""

    member: Member
    outcome: NodeStatus
    state: NodeState


class DifferingReplica(NamedTuple):
    """A replica whose state differs from that of another replica of its group."""

    group: int
    node: str
    outvoted: bool
    """Whether a majority of the replicas disagrees with it."""


@dataclass(frozen=True)
class Survey:
    """The member list according to one node, and each member's response to a status request, in the same order."""

    members: MembersResponse
    nodes: Sequence[NodeStatus]
    """The outcome of the status request to each member, which is its status or an error."""
    report: NodesResponse = field(default_factory=NodesResponse)
    """The states and votes of the nodes. It is empty if their request has failed. Every node then counts as a voter."""
    is_by_node: bool = False
    """Whether the node that lists the members has made the requests. They then share the faults of its network."""

    @cached_property
    def statuses(self) -> list[StatusResponse]:
        """The statuses that have come from the expected nodes."""
        responses = (outcome.response for outcome in self.nodes if not self._is_wrong_node(outcome))
        return [response for response in responses if not isinstance(response, OstrakaError)]

    @cached_property
    def findings(self) -> list[Finding]:
        """Each member with its outcome and its state."""
        pairs = zip(self.members.members, self.nodes, strict=True)
        return [Finding(member, outcome, self._state_of(member, outcome)) for member, outcome in pairs]

    @cached_property
    def states(self) -> dict[str, NodeState]:
        """The state of each member by its name."""
        return {finding.outcome.node: finding.state for finding in self.findings}

    @cached_property
    def is_reporter_cut_off(self) -> bool:
        """Whether the node that has reported the placement lacks links to a majority."""
        reporter = self._status_of(self.report.header.node)
        return reporter is not None and self.is_cut_off(reporter)

    @cached_property
    def placements(self) -> list[ShardPlacement]:
        """The groups whose live voters are known. If a group's leader has responded, its links decide."""
        reporter = self._status_of(self.report.header.node)
        known = []
        for shard in self.report.shards:
            leader = self._status_of(self.leaders[shard.shard])
            if reporter is not None and leader is not None and reporter.links and leader.links:
                live = linked_nodes(leader).intersection(shard.voters)
                # With equal links, the report is more exact. It also omits a voter whose disk hangs, for example.
                if live != linked_nodes(reporter).intersection(shard.voters):
                    known.append(_as_seen_by(leader, shard))
                    continue
            if not self.is_reporter_cut_off:
                known.append(shard)
        return known

    def is_cut_off(self, status: StatusResponse) -> bool:
        """Return whether a node lacks links to a majority of the nodes that vote. A sole node lists no links."""
        return bool(status.links) and 2 * len(self.contacts_of(status) & self._voting_nodes) <= len(self._voting_nodes)

    def contacts_of(self, status: StatusResponse) -> set[str]:
        """Return a node's name and those of its linked nodes.

        A link counts as up for several seconds after it has failed. If a node has made the requests, which would also
        have taken a relay, only the nodes that have responded to them count.
        """
        linked = linked_nodes(status)
        return linked & self._responding_nodes() if self.is_by_node else linked

    @cached_property
    def _voting_nodes(self) -> set[str]:
        """The nodes that vote in any group. Without a placement, all members count."""
        placed = {voter for shard in self.report.shards for voter in shard.voters}
        return placed or {member.node for member in self.members.members}

    def nodes_linked_to(self, node: str) -> list[str]:
        """Return the other nodes that report a working link to a node."""
        others = (status for status in self.statuses if status.header.node != node)
        return [status.header.node for status in others if node in linked_nodes(status)]

    def _status_of(self, node: str) -> StatusResponse | None:
        return next((status for status in self.statuses if node and status.header.node == node), None)

    @cached_property
    def leaders(self) -> dict[int, str]:
        """The leader of each shard and of the system (metadata) group, or "" if no node reports one."""
        listed = {replica.group: "" for member in self.members.members for replica in member.replicas}
        placed = {shard.shard: shard.leader_node for shard in self.report.shards}

        # The replicas' own reports override the placement, which overrides the list of members.
        return listed | placed | reported_leaders(self._replicas())

    @cached_property
    def has_leader_by_group(self) -> dict[int, bool]:
        """Whether each group has a leader, or is in the brief election of a planned change."""
        # A replica without a leader names its last one for one election timeout. If that node still responds, it has
        # not crashed, so the change counts as planned. The empty name is excluded, because it means no last leader.
        running = {status.header.node for status in self.statuses} - {""}
        changing = {replica.shard for replica in self._replicas() if replica.last_leader_node in running}
        changing |= self.new_shards
        return {group: bool(leader) or group in changing for group, leader in self.leaders.items()}

    @cached_property
    def new_shards(self) -> set[int]:
        """The shards that have just been split off, and whose replicas the responses do not show yet."""
        stored = {replica.shard for replica in self._replicas()}
        ready = {status.header.node for status in self.statuses if status.ready}
        # A replica reports `recounting` while a split is dividing its store.
        is_splitting = any(replica.recounting for replica in self._replicas())

        # During a split, the placement may not list the new shard's voters yet, so any node may be one of them.
        possible_voters = [outcome.node for outcome in self.nodes] if is_splitting else []
        voters = {shard.shard: shard.voters or possible_voters for shard in self.report.shards}

        # A voter that keeps lacking its replica is not ready. If all voters are ready, the shard must be new.
        with_ready_voters = {shard for shard, nodes in voters.items() if nodes and ready.issuperset(nodes)}
        return with_ready_voters - stored

    def lacks_leader(self) -> bool:
        """Return whether the verdict counts any group as having no leader."""
        return not all(self.has_leader_by_group.values())

    def mismatches(self) -> set[DifferingReplica]:
        """Return the replicas whose state differs from that of other replicas, as reported by any node."""
        return {
            DifferingReplica(replica.shard, mismatch.node, mismatch.outvoted)
            for replica in self._replicas()
            for mismatch in replica.mismatches
        }

    def unfinished_restore(self) -> str:
        """Return the backup for which a shard is closed, or "". A replica that lags may not have seen the finish."""
        latest_slots: dict[int, int] = {}
        for replica in self._replicas():
            latest_slots[replica.shard] = max(replica.applied_slot, latest_slots.get(replica.shard, 0))

        up_to_date = (replica for replica in self._replicas() if replica.applied_slot == latest_slots[replica.shard])
        backups = {replica.restoring for replica in up_to_date if replica.restoring}
        return max(backups, default="")  # If the groups name different backups, the choice only has to be stable.

    def reaches_majority(self, group: int, without: Set[str] = frozenset()) -> bool:
        """Return whether this client or the reporting node reaches a majority of a group's voters, `without` some."""
        placement = next((shard for shard in self.report.shards if shard.shard == group), None)
        if placement is None:
            voters = self._listed_voters(group)
            reachable = self._responding_nodes() | {member.node for member in self.members.members if member.reachable}
        else:
            # A node that has lost its data responds under the name of the voter that it is going to replace. A
            # response under a shared name therefore counts only if it shows a voting replica.
            unambiguous = self._responding_nodes() - self._shared_names()
            voters = set(placement.voters)
            reachable = unambiguous | self._responding_voters(group) | set(placement.live_voters)
        return 2 * len((voters & reachable) - without) > len(voters)

    def _listed_voters(self, group: int) -> set[str]:
        """Return a group's voters according to the member list. If it lists no replica of it, all nodes vote."""
        members = self.members.members
        listed = {member.node for member in members for replica in member.replicas if replica.group == group}
        return listed or {member.node for member in members}

    def _shared_names(self) -> set[str]:
        count_by_name = Counter(node.node for node in self.report.nodes if node.state != Node.REMOVED)
        return {name for name, count in count_by_name.items() if count > 1}

    def _responding_nodes(self) -> set[str]:
        return {node for node, state in self.states.items() if state not in (NodeState.DOWN, NodeState.WRONG_NODE)}

    def _responding_voters(self, group: int) -> set[str]:
        """Return the nodes whose own status shows a voting replica of a group."""
        return {
            status.header.node
            for status in self.statuses
            if any(replica.shard == group and replica.role != "learner" for replica in status.replicas)
        }

    def _replicas(self) -> Iterator[ReplicaStatus]:
        return (replica for status in self.statuses for replica in status.replicas)

    def _state_of(self, member: Member, outcome: NodeStatus) -> NodeState:
        status = outcome.response
        if isinstance(status, PermissionDenied | Unauthenticated):
            return NodeState.DENIED
        if isinstance(status, NodeNotReady):
            return NodeState.NOT_READY
        if isinstance(status, NoLink):
            return NodeState.UNREACHABLE
        if isinstance(status, OstrakaError):
            return NodeState.RUNNING if is_running(status) else NodeState.DOWN
        if self._is_wrong_node(outcome):
            return NodeState.WRONG_NODE
        if not status.ready:
            return NodeState.NOT_READY

        # If the node that listed the members is cut off, the ready nodes that it cannot reach are not at fault.
        if member.reachable or self._is_lister_at_fault():
            return NodeState.READY
        return NodeState.UNREACHABLE

    def _is_lister_at_fault(self) -> bool:
        lister = next((outcome.response for outcome in self.nodes if outcome.node == self.members.header.node), None)
        if isinstance(lister, OstrakaError):
            return isinstance(lister, NodeNotReady)
        return lister is not None and not lister.ready

    def _is_wrong_node(self, outcome: NodeStatus) -> bool:
        """Return whether a status came from a different node or cluster than the member list names."""
        status = outcome.response
        if isinstance(status, OstrakaError):
            return False

        is_other_node = status.header.node not in (outcome.node, "")  # A header without a name contradicts nothing.
        cluster_ids = {status.header.cluster, self.members.header.cluster} - {0}  # A forming cluster has no ID yet.
        is_other_cluster = len(cluster_ids) > 1
        return is_other_node or is_other_cluster


def _as_seen_by(leader: StatusResponse, shard: ShardPlacement) -> ShardPlacement:
    linked = linked_nodes(leader)
    return ShardPlacement(
        shard=shard.shard,
        voters=shard.voters,
        live_voters=[voter for voter in shard.voters if voter in linked],
        leader_node=leader.header.node,
        wanted_voters=shard.wanted_voters,
    )
