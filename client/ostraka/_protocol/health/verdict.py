"""Judges the health of a cluster from a `Survey`, and describes its problems. This module does no I/O.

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
   may be the remedy. Only `verdict_before_restart` treats the warning that a node would not start as a problem.
5. `ostraka recover` can lose data, so it is never suggested for a group while a majority of its voters is reachable.
   A status page never suggests it, because its node cannot distinguish lost voters from a fault of its own network.
6. A node that responds, even with an error, is running. Nobody is advised to start or replace it.
7. A node that is cut off from a majority is no witness for the state of the other nodes' replicas.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from ostraka._protocol.etcd_prefix import how_to_resume
from ostraka._protocol.health.reports import (
    INIT_COMMAND,
    admitted,
    blocked,
    by_name,
    groups_named,
    has_only_voters,
    is_copying,
    shortfalls,
    without_remedy,
)
from ostraka._protocol.health.survey import SYSTEM_GROUP, Finding, NodeState, Survey
from ostraka._util.phrases import counted, numbers
from ostraka.errors import NodeNotReady, OstrakaError

_NEEDS_MAJORITY = "Get a majority of the voters working, or run `ostraka recover` after a permanent loss."
_HAS_MAJORITY = (
    "A majority of the voters is running. If no leader is elected, check their disks, their CPU load and the network "
    "between them."
)
_AWAIT_VERIFICATION = "Check again when the nodes have verified their data."
_ASK_ELSEWHERE = "Run `ostraka health` on a host that can reach all nodes, or open the status page of another node."
_CHECK_NETWORK = "Check the network between the nodes."
_SEE_PLACEMENT = "`ostraka placement` shows the progress of the repair, or what blocks it."

_REASONS_FOR_NOT_READY = frozenset(("verifying", "disk_hung"))
"""The kinds of problem that keep a node from being ready. The node's own message then replaces the general one."""

_REMEDIES = {
    NodeState.DENIED: "Use credentials that every node accepts.",
    NodeState.DOWN: "Start it, or run `ostraka node replace` after a permanent loss.",
    NodeState.WRONG_NODE: "Stop the other node, or correct the address.",
    NodeState.UNREACHABLE: _CHECK_NETWORK,
}
"""The remedy for each state of a node. A node that is not ready reports its reasons instead."""

_REMEDIES_WITHOUT_QUORUM = _REMEDIES | {NodeState.DOWN: "Start it."}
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


def verdict_of(survey: Survey) -> Verdict:
    """Return whether the cluster is healthy, degraded or unavailable, with a summary and a list of problems."""
    has_leader = survey.has_leader_by_group
    shards = sorted(has_leader.keys() - {SYSTEM_GROUP})
    leaderless = [shard for shard in shards if not has_leader[shard]]
    problems = [
        *_reported(survey, warning=False),
        *_node_problems(survey),
        *_voter_problems(survey),
        *_divergence_problems(survey),
        *_leader_problems(survey, leaderless),
        *_durability_problems(survey, shards),
    ]
    if not has_leader.get(SYSTEM_GROUP, True):
        remedy = _leader_remedy(survey, SYSTEM_GROUP)
        problems.append(f"The system group has no leader, so shards cannot be split or moved. {remedy}")

    summary = _summary(survey, shards, leaderless)
    restoring = survey.unfinished_restore()
    if restoring:
        problems.append(
            f"A restore of {restoring} has not finished, so requests are rejected. If it was interrupted, "
            f"{how_to_resume(restoring)}."
        )
        summary += ", being restored"

    warnings = _reported(survey, warning=True)
    stuck = _stuck_groups(survey)
    if stuck:
        warnings.append(f"The replicas of {groups_named(stuck)} cannot move. `ostraka placement` gives the reason.")

    if leaderless or restoring or not shards:
        return Verdict(Health.UNAVAILABLE, summary, problems, warnings)
    return Verdict(Health.DEGRADED if problems else Health.HEALTHY, summary, problems, warnings)


def verdict_before_restart(survey: Survey) -> Verdict:
    """Return the verdict for an operator who is about to restart a node. Every node must then be able to start."""
    verdict = verdict_of(survey)
    reported = (problem for status in survey.statuses for problem in status.problems)
    obstacles = [problem.message for problem in reported if problem.kind == "would_not_restart"]
    if not obstacles:
        return verdict

    return Verdict(
        Health.DEGRADED if verdict.health is Health.HEALTHY else verdict.health,
        f"{verdict.summary}, not safe to restart",
        [*verdict.problems, *obstacles],
        [warning for warning in verdict.warnings if warning not in obstacles],
    )


def verdict_at_uninformed_node(survey: Survey, state: str) -> Verdict:
    """Return the verdict for the status page of the node that has listed the members, if it cannot judge the others.

    `state` follows the node's name, and says why. A node that is cut off, for example, cannot distinguish a failure of
    the majority from a failure of its own network.
    """
    node = survey.members.header.node
    problems = [
        f"{node} {state}, so it does not know the state of the cluster. {_ASK_ELSEWHERE}",
        *_reported(survey, warning=False),
        *(f"{each.outcome.node} {_describe_fault(survey, each)}." for each in _unexplained_faults(survey)),
    ]
    return Verdict(Health.UNAVAILABLE, f"{node} {state}", problems, _reported(survey, warning=True))


def verdict_without_survey(error: OstrakaError) -> Verdict:
    """Return the verdict if no node has listed the members."""
    problem = f"{error.what.capitalize()}: {error.why}."
    if isinstance(error, NodeNotReady):
        problem = (
            f"A node is running, but not ready: {without_remedy(error.why)}. Other nodes may be serving. Add them to "
            "--endpoints, and check that they are running and can reach each other."
        )
        if INIT_COMMAND in error.why:
            problem += (
                " If the nodes have had data, check their data directories and volumes. "
                "To replace a lost cluster, run `ostraka restore`. "
                f"To form a new, empty cluster instead, run `{INIT_COMMAND}`."
            )
    return Verdict(Health.UNAVAILABLE, "no node reported the state of the cluster", [problem])


def _stuck_groups(survey: Survey) -> list[int]:
    """Return the groups whose replicas cannot move, as far as the reporting node is in a position to know that."""
    if survey.is_reporter_cut_off:
        return []
    as_reported = {shard.shard: shard for shard in survey.report.shards}
    corrected = {shard.shard for shard in survey.placements if shard != as_reported[shard.shard]}
    return sorted(set(blocked(survey.report)) - corrected - survey.new_shards)


def _summary(survey: Survey, shards: Sequence[int], leaderless: Sequence[int]) -> str:
    """Count the ready nodes and the shards with a leader."""
    ready = sum(finding.state is NodeState.READY for finding in survey.findings)
    node_summary = f"{ready} of {counted(len(survey.nodes), 'node')} ready"
    if shards:
        shard_summary = f"{len(shards) - len(leaderless)} of {counted(len(shards), 'shard')} with a leader"
    else:
        shard_summary = "no shard is being served"
    return f"{node_summary}{_voter_summary(survey)}, {shard_summary}"


def _leader_problems(survey: Survey, leaderless: Sequence[int]) -> Iterator[str]:
    """Describe the shards without a leader, with one problem for each remedy."""
    by_remedy: dict[str, list[int]] = {}
    for shard in leaderless:
        by_remedy.setdefault(_leader_remedy(survey, shard), []).append(shard)
    for remedy, shards in by_remedy.items():
        subject = f"Shard {shards[0]} has" if len(shards) == 1 else f"Shards {numbers(shards)} have"
        yield f"{subject} no leader. {remedy}"


def _durability_problems(survey: Survey, shards: Sequence[int]) -> Iterator[str]:
    """Describe the shards that reject writes because their majority includes nodes that have lost files."""
    reports = ((status.header.node, problem.kind) for status in survey.statuses for problem in status.problems)
    lost = {node for node, kind in reports if kind == "files_deleted"}
    if not lost:
        return
    rejecting = [each for each in shards if survey.reaches_majority(each) and not survey.reaches_majority(each, lost)]
    if rejecting:
        yield (
            f"Writes to {groups_named(rejecting)} are rejected, because no majority of the voters is running with "
            "intact files. Start any node that is down, and stop no running one."
        )


def _leader_remedy(survey: Survey, group: int) -> str:
    if any(problem.kind == "verifying" for status in survey.statuses for problem in status.problems):
        return _AWAIT_VERIFICATION
    if survey.reaches_majority(group):
        return _HAS_MAJORITY
    if survey.is_by_node:
        return f"{survey.members.header.node} cannot reach a majority of the voters. {_ASK_ELSEWHERE}"
    return _NEEDS_MAJORITY


def _node_problems(survey: Survey) -> Iterator[str]:
    placed = {} if survey.is_reporter_cut_off else by_name(survey.report)
    without_replicas = {name for name, node in placed.items() if not node.votes}
    knows_groups = bool(survey.leaders)
    remedies = _REMEDIES if knows_groups and not survey.lacks_leader() else _REMEDIES_WITHOUT_QUORUM

    for finding in _unexplained_faults(survey):
        node = finding.outcome.node
        sentences = [f"{node} {_describe_fault(survey, finding)}."]
        if node in without_replicas:
            sentences.append("It has no replicas, so no quorum depends on it.")

        witnesses = survey.nodes_linked_to(node)
        if finding.state is NodeState.DOWN and witnesses:
            sentences.append(f"{witnesses[0]} is still in contact with it. Check the node, and the network to it.")
        elif finding.state in remedies:
            sentences.append(remedies[finding.state])
        elif _lacks_link_to_running_node(survey, finding):
            sentences.append(_CHECK_NETWORK)
        yield " ".join(sentences)


def _unexplained_faults(survey: Survey) -> Iterator[Finding]:
    """Yield the members that are not ready, except those that report the cause as a problem of their own."""
    faults = (finding for finding in survey.findings if finding.state is not NodeState.READY)
    return (finding for finding in faults if not _has_reported_why_unready(finding))


def _lacks_link_to_running_node(survey: Survey, finding: Finding) -> bool:
    """Return whether a running node has no link to another node that responds."""
    node = finding.outcome.node
    status = finding.outcome.response
    if isinstance(status, OstrakaError):
        return any(link.node == node and not link.up for other in survey.statuses for link in other.links)
    return any(not link.up and survey.states.get(link.node, NodeState.DOWN) != NodeState.DOWN for link in status.links)


def _has_reported_why_unready(finding: Finding) -> bool:
    status = finding.outcome.response
    if finding.state is not NodeState.NOT_READY or isinstance(status, OstrakaError):
        return False
    return any(problem.kind in _REASONS_FOR_NOT_READY for problem in status.problems)


def _describe_fault(survey: Survey, finding: Finding) -> str:
    """Describe a node in any state except READY. The text follows the node's name."""
    name, address, status = finding.outcome
    if finding.state is NodeState.UNREACHABLE:
        return f"cannot be reached from {survey.members.header.node}, although it is running"
    if isinstance(status, OstrakaError):
        why = status.why.rstrip(".")
        if finding.state is NodeState.DOWN:
            return f"does not respond at {address}: {why}"
        if finding.state is NodeState.NOT_READY:
            return f"is not ready, and rejects requests: {without_remedy(why)}"
        return f"is running, but does not report its status to you: {why}"
    if finding.state is NodeState.WRONG_NODE:
        return f"is not at {address}: another node or another cluster responds there"

    node = by_name(survey.report).get(name)
    if node is not None and is_copying(node, survey.report):
        return "is not ready, because it is copying data"

    if survey.is_cut_off(status) and status.replicas:
        unlinked = ", ".join(link.node for link in status.links if link.node not in survey.contacts_of(status))
        return f"is not ready, because it is cut off from a majority: it has no link to {unlinked}"
    if not status.unready_reasons:  # A node has reasons only once it serves.
        return "is not ready, because it is starting"
    return f"is not ready. It reports: {'; '.join(status.unready_reasons)}"


def _reported(survey: Survey, *, warning: bool) -> list[str]:
    """Return the problems or the warnings that the nodes report. Several nodes may report the same one."""
    problems = (problem for status in survey.statuses for problem in status.problems)
    return list(dict.fromkeys(problem.message for problem in problems if problem.warning == warning))


def _voter_summary(survey: Survey) -> str:
    """Count the ready nodes among those with replicas, unless the count of all nodes implies that."""
    if has_only_voters(survey.report) or survey.is_reporter_cut_off:
        return ""

    states = survey.states
    named = by_name(survey.report)
    voters = [node for node in admitted(survey.report) if node.votes]

    # If a voter has lost its name to its replacement, the state under that name is not the voter's.
    named_voters = [node.node for node in voters if named[node.node].id == node.id]
    ready = sum(states.get(name) is NodeState.READY for name in named_voters)

    # The count adds nothing if the count of all nodes already shows as many nodes that are not ready.
    unready_voters = len(voters) - ready
    unready_nodes = sum(state is not NodeState.READY for state in states.values())
    if len(voters) <= len(states) and unready_nodes == unready_voters:
        return ""
    return f" ({ready} of {len(voters)} with replicas)"


def _voter_problems(survey: Survey) -> Iterator[str]:
    """Describe the missing voters that the status of the members does not reveal."""
    states = survey.states
    named = by_name(survey.report)
    for node in admitted(survey.report):
        has_lost_name = named[node.node].id != node.id
        if node.votes and (has_lost_name or node.node not in states):
            subject = f"The former {node.node}" if has_lost_name else node.node
            yield (
                f"{subject} still votes in {counted(node.votes, 'group')}, but does not serve requests. "
                + _SEE_PLACEMENT
            )

    # Without a node directory, replicas cannot move yet.
    placements = survey.placements if survey.report.version else []
    for lack, shards in shortfalls(placements).items():
        lacking = sorted(set(shards) - survey.new_shards)
        if lacking:
            yield f"Under-replicated with {lack}: {groups_named(lacking)}. {_SEE_PLACEMENT}"


def _divergence_problems(survey: Survey) -> Iterator[str]:
    for group, node, outvoted in sorted(survey.mismatches()):
        if outvoted:
            problem = "has diverged from the majority"
        else:
            problem = "differs from another replica, and no majority agrees"
        owner = "the system group" if group == SYSTEM_GROUP else f"shard {group}"
        yield f"The replica of {owner} on {node} {problem}. See OstrakaReplicaDiverged in the runbook."
