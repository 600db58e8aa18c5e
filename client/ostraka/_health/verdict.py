"""Judges the health of a cluster from the responses of its nodes. This module does no I/O.

A `Survey` combines three sources, which can disagree: one node's list of `members`, the status that each of the `nodes`
reports about itself, and one node's `report` of the placement. A *group* is a shard or the system group.

A replacement can take the name of a node that still votes, which has then *lost its name*. The placement distinguishes
the two by their ids, but the status under that name is the replacement's.

Rules:
1. The cluster is *unavailable* if no responding node knows a leader for one of the shards, or if no node has a shard.
   A replica forgets a silent leader within two election timeouts, so any replica's report counts. A leader that only
   this client cannot reach therefore does not make the cluster unavailable. If none of a shard's replicas responds,
   the node that reports the placement is asked instead. A shard that is closed for a restore counts as unavailable too.
   A transfer, a move and a split include a brief election, so a running node that has just led still counts as leader.
2. Otherwise it is *degraded* if a node is down, unreachable or not ready, if a replica has diverged, or if the system
   group has no leader. Reads and writes do not wait for the system group. It is also degraded while a voter is missing:
   a node that still votes has lost its name to its replacement, or a group has fewer live voters than it should.
   Finally, it is degraded while a node reports a problem that is not a warning, such as a full or hung disk.
3. Otherwise it is *healthy*. Every node is then ready, so any one node of three or more can be stopped. A change that
   keeps all voters running, such as the replacement of a running node, is not a problem.
4. *Warnings* never change the verdict, because scripts restart nodes only while the cluster is healthy, and a restart
   may be the remedy.
5. `ostraka recover` can lose data, so it is never suggested for a group while a majority of its voters is reachable.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Literal, NamedTuple

from ostraka._health.reports import (
    NodeStatus,
    admitted,
    blocked,
    by_name,
    groups_named,
    has_only_voters,
    is_copying,
    reported_leaders,
    shortfalls,
)
from ostraka._shared.etcd_prefix import how_to_resume
from ostraka._shared.phrases import counted, numbers
from ostraka.errors import OstrakaError, PermissionDenied, Unauthenticated
from ostraka.v1.cluster_pb2 import Node, NodesResponse

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import MembersResponse, ReplicaStatus, StatusResponse

SYSTEM_GROUP = 0

_NEEDS_MAJORITY = "Get a majority of the voters working, or run `ostraka recover` after a permanent loss."
_HAS_MAJORITY = (
    "A majority of the voters is running. If no leader is elected, check their disks, their CPU load and the network "
    "between them."
)
_AWAIT_VERIFICATION = "Check again when the nodes have verified their data."
_SEE_PLACEMENT = "`ostraka placement` shows the progress of the repair, or what blocks it."

_REASONS_FOR_NOT_READY = frozenset(("verifying", "disk_hung"))
"""The kinds of problem that keep a node from being ready. The node's own message then replaces the general one."""

_REMEDIES = {
    "denied": "Use credentials that every node accepts.",
    "down": "Start it, or run `ostraka node replace` after a permanent loss.",
    "wrong node": "Stop the other node, or correct the address.",
    "unreachable": "Check the network between the nodes.",
}
"""The remedy for each state of a node. The description of a node that is not ready includes its own."""

_REMEDIES_WITHOUT_QUORUM = _REMEDIES | {"down": "Start it."}
"""A node cannot be replaced without a quorum. The problem of the group that has no leader names the alternative."""


class Health(StrEnum):
    """The overall state of a cluster. The values appear in JSON output."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNAVAILABLE = "unavailable"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The health of a cluster, with a one-line summary and a description of each problem and its remedy."""

    health: Health
    summary: str
    problems: Sequence[str] = ()
    warnings: Sequence[str] = ()


class DifferingReplica(NamedTuple):
    """A replica whose state differs from that of another replica of its group."""

    group: int
    node: str
    outvoted: bool
    """Whether a majority of the replicas disagrees with it."""


class _Finding(NamedTuple):
    """The state of one node."""

    node: str
    state: Literal["down", "denied", "wrong node", "not ready", "unreachable", "ready"]
    problem: str
    """A description that follows the node's name. It is empty if none is needed."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The member list according to one node, and each member's response to a status request, in the same order."""

    members: MembersResponse
    nodes: Sequence[NodeStatus]
    report: NodesResponse = field(default_factory=NodesResponse)
    """The states and votes of the nodes. It is empty for an older release, in which every node votes."""

    def verdict(self) -> Verdict:
        """Return whether the cluster is healthy, degraded or unavailable, with a summary and a list of problems."""
        has_leader = self._has_leader_by_group()
        shards = sorted(has_leader.keys() - {SYSTEM_GROUP})
        leaderless = [shard for shard in shards if not has_leader[shard]]
        problems = [
            *self._reported(warning=False),
            *self._node_problems(),
            *self._voter_problems(),
            *self._divergence_problems(),
            *self._leader_problems(leaderless),
        ]
        if not has_leader.get(SYSTEM_GROUP, True):
            remedy = self._leader_remedy(SYSTEM_GROUP)
            problems.append(f"The system group has no leader, so shards cannot be split or moved. {remedy}")

        summary = self._summary(shards, leaderless)
        restoring = self.unfinished_restore()
        if restoring:
            problems.append(
                f"A restore of {restoring} has not finished, so requests are rejected. If it was interrupted, "
                f"{how_to_resume(restoring)}."
            )
            summary += ", being restored"

        warnings = self._reported(warning=True)
        stuck = sorted(set(blocked(self.report)) - self._new_shards())
        if stuck:
            warnings.append(f"The replicas of {groups_named(stuck)} cannot move. `ostraka placement` gives the reason.")

        if leaderless or restoring or not shards:
            return Verdict(Health.UNAVAILABLE, summary, problems, warnings)
        return Verdict(Health.DEGRADED if problems else Health.HEALTHY, summary, problems, warnings)

    def leaders(self) -> dict[int, str]:
        """Return the leader of each shard and of the system (metadata) group, or "" if no node reports one."""
        listed = {replica.group: "" for member in self.members.members for replica in member.replicas}
        placed = {shard.shard: shard.leader_node for shard in self.report.shards}

        # The replicas' own reports override the placement, which overrides the list of members.
        return listed | placed | reported_leaders(self._replicas())

    def lacks_leader(self) -> bool:
        """Return whether the verdict counts any group as having no leader."""
        return not all(self._has_leader_by_group().values())

    def mismatches(self) -> set[DifferingReplica]:
        """Return the replicas whose state differs from that of other replicas, as reported by any node."""
        return {
            DifferingReplica(replica.group, mismatch.node, mismatch.outvoted)
            for replica in self._replicas()
            for mismatch in replica.mismatches
        }

    def states(self) -> dict[str, str]:
        """Return the state of each node: "down", "denied", "wrong node", "not ready", "unreachable" or "ready"."""
        return {finding.node: finding.state for finding in self._findings()}

    def unfinished_restore(self) -> str:
        """Return the backup for which a shard is closed, or "". A replica that lags may not have seen the finish."""
        by_progress = sorted(self._replicas(), key=lambda replica: (replica.applied_slot, replica.restoring))
        latest_by_group = {replica.group: replica.restoring for replica in by_progress}
        return max(latest_by_group.values(), default="")  # Any name sorts after the "" of an open shard.

    def _summary(self, shards: Sequence[int], leaderless: Sequence[int]) -> str:
        """Count the ready nodes and the shards with a leader."""
        ready = sum(finding.state == "ready" for finding in self._findings())
        node_summary = f"{ready} of {counted(len(self.nodes), 'node')} ready"
        if shards:
            shard_summary = f"{len(shards) - len(leaderless)} of {counted(len(shards), 'shard')} with a leader"
        else:
            shard_summary = "no shard is being served"
        return f"{node_summary}{self._voter_summary()}, {shard_summary}"

    def _has_leader_by_group(self) -> dict[int, bool]:
        """Return whether each group has a leader, or is in the brief election of a planned change."""
        running = {status.header.node for status in self._statuses()} - {""}
        changing = {replica.shard for replica in self._replicas() if replica.last_leader_node in running}
        changing |= self._new_shards()
        return {group: bool(leader) or group in changing for group, leader in self.leaders().items()}

    def _new_shards(self) -> set[int]:
        """Return the shards that have just been split off, and whose replicas the responses do not show yet."""
        stored = {replica.shard for replica in self._replicas()}
        ready = {status.header.node for status in self._statuses() if status.ready}
        is_dividing = any(replica.recounting for replica in self._replicas())

        # During a split, the placement may not list the new shard's voters yet, so any node may be one of them.
        possible_voters = [entry.node for entry in self.nodes] if is_dividing else []
        voters = {shard.shard: shard.voters or possible_voters for shard in self.report.shards}

        # A voter that keeps lacking its replica is not ready. If all voters are ready, the shard must be new.
        with_ready_voters = {shard for shard, nodes in voters.items() if nodes and ready.issuperset(nodes)}
        return with_ready_voters - stored

    def _leader_problems(self, leaderless: Sequence[int]) -> Iterator[str]:
        """Describe the shards without a leader, with one problem for each remedy."""
        by_remedy: dict[str, list[int]] = {}
        for shard in leaderless:
            by_remedy.setdefault(self._leader_remedy(shard), []).append(shard)
        for remedy, shards in by_remedy.items():
            subject = f"Shard {shards[0]} has" if len(shards) == 1 else f"Shards {numbers(shards)} have"
            yield f"{subject} no leader. {remedy}"

    def _leader_remedy(self, group: int) -> str:
        if any(problem.kind == "verifying" for status in self._statuses() for problem in status.problems):
            return _AWAIT_VERIFICATION
        return _HAS_MAJORITY if self._reaches_majority(group) else _NEEDS_MAJORITY

    def _reaches_majority(self, group: int) -> bool:
        """Return whether this client or the reporting node reaches a majority of a group's voters."""
        members = self.members.members
        responding = {node for node, state in self.states().items() if state not in ("down", "wrong node")}
        placement = next((shard for shard in self.report.shards if shard.shard == group), None)
        if placement is None:  # In a release that lists no replicas, every node votes.
            listed = {member.node for member in members for replica in member.replicas if replica.group == group}
            voters = listed or {member.node for member in members}
            reachable = responding | {member.node for member in members if member.reachable}
        else:
            # A node that has lost its data responds under the name of the voter that it is going to replace. A
            # response under a shared name therefore counts only if it shows a voting replica.
            namesakes = Counter(node.node for node in self.report.nodes if node.state != Node.REMOVED)
            unambiguous = {node for node in responding if namesakes[node] < 2}
            voters = set(placement.voters)
            reachable = unambiguous | self._responding_voters(group) | set(placement.live_voters)
        return 2 * len(voters & reachable) > len(voters)

    def _responding_voters(self, group: int) -> set[str]:
        """Return the nodes whose own status shows a voting replica of a group."""
        return {
            status.header.node
            for status in self._statuses()
            if any(replica.shard == group and replica.role != "learner" for replica in status.replicas)
        }

    def _node_problems(self) -> Iterator[str]:
        without_replicas = {name for name, node in by_name(self.report).items() if not node.votes}
        knows_groups = bool(self.leaders())
        remedies = _REMEDIES if knows_groups and not self.lacks_leader() else _REMEDIES_WITHOUT_QUORUM

        for node, state, problem in self._findings():
            if not problem:
                continue
            sentences = [f"{node} {problem}."]
            if node in without_replicas:
                sentences.append("It has no replicas, so no quorum depends on it.")
            if state in remedies:
                sentences.append(remedies[state])
            yield " ".join(sentences)

    def _reported(self, *, warning: bool) -> list[str]:
        """Return the problems or the warnings that the nodes report. Several nodes may report the same one."""
        problems = (problem for status in self._statuses() for problem in status.problems)
        return list(dict.fromkeys(problem.message for problem in problems if problem.warning == warning))

    def _voter_summary(self) -> str:
        """Count the ready nodes among those with replicas, unless the count of all nodes implies that."""
        if has_only_voters(self.report):
            return ""

        states = self.states()
        named = by_name(self.report)
        voters = [node for node in admitted(self.report) if node.votes]

        # If a voter has lost its name to its replacement, the state under that name is not the voter's.
        named_voters = [node.node for node in voters if named[node.node].id == node.id]
        ready = sum(states.get(name) == "ready" for name in named_voters)

        # The count adds nothing if the count of all nodes already shows as many nodes that are not ready.
        unready_voters = len(voters) - ready
        unready_nodes = sum(state != "ready" for state in states.values())
        if len(voters) <= len(states) and unready_nodes == unready_voters:
            return ""
        return f" ({ready} of {len(voters)} with replicas)"

    def _voter_problems(self) -> Iterator[str]:
        """Describe the missing voters that the status of the members does not reveal."""
        states = self.states()
        named = by_name(self.report)
        for node in admitted(self.report):
            has_lost_name = named[node.node].id != node.id
            if node.votes and (has_lost_name or node.node not in states):
                subject = f"The former {node.node}" if has_lost_name else node.node
                yield (
                    f"{subject} still votes in {counted(node.votes, 'group')}, but does not serve requests. "
                    + _SEE_PLACEMENT
                )

        for lack, shards in shortfalls(self.report).items():
            lacking = sorted(set(shards) - self._new_shards())
            if lacking:
                yield f"Under-replicated with {lack}: {groups_named(lacking)}. {_SEE_PLACEMENT}"

    def _findings(self) -> Iterator[_Finding]:
        """Yield the state of each member."""
        copying = {name for name, node in by_name(self.report).items() if is_copying(node, self.report)}

        # If the node that listed the members is cut off, the ready nodes that it cannot reach are not at fault.
        lister = next((entry.response for entry in self.nodes if entry.node == self.members.header.node), None)
        is_lister_unready = lister is not None and not isinstance(lister, OstrakaError) and not lister.ready

        for member, entry in zip(self.members.members, self.nodes, strict=True):
            node, address, status = entry
            if isinstance(status, PermissionDenied | Unauthenticated):
                why = status.why.rstrip(".")
                yield _Finding(node, "denied", f"is running, but does not report its status to you: {why}")
            elif isinstance(status, OstrakaError):
                yield _Finding(node, "down", f"does not respond at {address}: {status.why.rstrip('.')}")
            elif self._is_wrong_node(entry):
                cause = "another node or another cluster responds there"
                yield _Finding(node, "wrong node", f"is not at {address}: {cause}")
            elif not status.ready and any(problem.kind in _REASONS_FOR_NOT_READY for problem in status.problems):
                yield _Finding(node, "not ready", "")
            elif not status.ready:
                page = f"/readyz at {member.http_address}" if member.http_address else "its /readyz endpoint"
                cause = ", because it is copying data" if node in copying else f"; {page} gives the reason"
                yield _Finding(node, "not ready", f"is not ready{cause}")
            elif not (member.reachable or is_lister_unready):
                yield _Finding(node, "unreachable", f"cannot be reached from {self.members.header.node}")
            else:
                yield _Finding(node, "ready", "")

    def _divergence_problems(self) -> Iterator[str]:
        for group, node, outvoted in sorted(self.mismatches()):
            finding = (
                "has diverged from the majority" if outvoted else "differs from another replica, and no majority agrees"
            )
            owner = "the system group" if group == SYSTEM_GROUP else f"shard {group}"
            yield f"The replica of {owner} on {node} {finding}. See OstrakaReplicaDiverged in the runbook."

    def _replicas(self) -> Iterator[ReplicaStatus]:
        return (replica for status in self._statuses() for replica in status.replicas)

    def _statuses(self) -> Iterator[StatusResponse]:
        """Yield the responses that have come from the expected nodes."""
        for entry in self.nodes:
            status = entry.response
            if not isinstance(status, OstrakaError) and not self._is_wrong_node(entry):
                yield status

    def _is_wrong_node(self, entry: NodeStatus) -> bool:
        """Return whether a status response came from a different node or cluster than the member list names.

        A cluster that is still forming has no ID to compare.
        """
        node, _, status = entry
        if isinstance(status, OstrakaError):
            return False
        clusters = {status.header.cluster, self.members.header.cluster} - {0}
        return status.header.node not in (node, "") or len(clusters) > 1
