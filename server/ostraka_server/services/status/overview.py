"""Collects the data of the status page from this node and the other nodes.

The other nodes are polled only on demand. A request waits for their responses, so it never gets data from an earlier
visit. Requests that arrive close together share one poll, which bounds the load that visitors can cause.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from heapq import nlargest
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from ostraka._protocol.health import reports
from ostraka._protocol.health.links import list_links
from ostraka._protocol.health.survey import Survey
from ostraka._protocol.health.verdict import Health, Verdict, verdict_at_uninformed_node, verdict_of
from ostraka._transport import STATUS, Transport, TransportError
from ostraka._transport.identity import OneCluster
from ostraka._util.background import Background
from ostraka._util.clock import Clock
from ostraka.errors import ConnectionLost, OstrakaError
from ostraka.v1.access_pb2 import AccessMode
from ostraka.v1.cluster_pb2 import (
    Member,
    MembersResponse,
    Node,
    NodesResponse,
    ReplicaStatus,
    StatusRequest,
    StatusResponse,
)
from ostraka_server.routing.activity.records import printable
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP, SYSTEM_SHARD
from ostraka_server.routing.peers.unary import probe_client_port
from ostraka_server.services.cluster.backups import last_backup_s
from ostraka_server.services.status.locks import contended_locks, most_contended
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.services.status.shard_map import describe_move, describe_placement
from ostraka_server.services.status.steps import run_steps

POLL_SHARED_S: Final = 1.0
"""Requests that arrive within this time after the start of a poll use its result."""
TRANSACTIONS_MAX = 20

type Outcomes = Mapping[str, StatusResponse | OstrakaError]
"""The status of each node by its name, or the reason why there is none."""


class _LockCounts(NamedTuple):
    held: int
    waiting: int


class Overview:
    """The state of the cluster, as seen from one node."""

    def __init__(self, status: NodeStatus, clients: Transport, clock: Clock) -> None:
        """`clients` carries RPCs to the other nodes."""
        self._status = status
        self._clients = clients
        self._clock = clock
        self._poll: asyncio.Task[Outcomes] | None = None
        self._poll_started_at = 0.0
        self._background = Background()

    async def document(self) -> dict[str, object]:
        """Return the content of /status.json. This waits for the other nodes for at most `poll_timeout_s`."""
        others = await asyncio.shield(self._shared_poll())
        own = await run_steps(self._status.report_in_steps(with_samples=True))
        report = await run_steps(self._status.nodes())

        # A removed node has no contact with the others, so it describes neither nodes nor shards.
        is_removed = self._status.is_removed
        if is_removed:
            report = NodesResponse()
        members = [] if is_removed else self._status.members
        not_polled = ConnectionLost("it has only just joined, and has not been asked yet")
        outcomes = {member.node: others.get(member.node, not_polled) for member in members}
        outcomes[self._status.name] = own
        statuses = {node: status for node, status in outcomes.items() if not isinstance(status, OstrakaError)}

        shards = [] if is_removed else list(self._describe_shards(statuses))
        shard_numbers = [shard["shard"] for shard in shards]
        survey = self._survey(members, outcomes, report)
        verdict = self._verdict(survey)
        scheme = "https" if own.certificate_expires_ms else "http"  # All nodes have TLS, or none has.
        nodes = [
            _describe_member(member, statuses.get(member.node))
            | _membership(member.node, report)
            | {"page": f"{scheme}://{member.http_address}/" if member.http_address else None}
            for member in members
        ]
        is_starting = not is_removed and not self._status.knows_other_nodes
        report = _as_far_as_known(survey, is_starting=is_starting)
        return {
            "cluster": self._status.cluster_name,
            "node": self._status.name,
            "is_cut_off": not is_removed and self._is_cut_off(survey),
            "is_starting": is_starting,
            "problems": list(verdict.problems),
            "warnings": list(verdict.warnings),
            "nodes": nodes,
            "links": [link._asdict() for link in list_links(statuses)],
            "pending": [_describe_pending(node) for node in report.nodes if node.state == Node.PENDING],
            "moves": [describe_move(move) for move in report.moves],
            "placement": describe_placement(report, statuses),
            "shards": shards,
            "last_backup_ms": self._last_backup_ms(),
            "locks": self._describe_locks(statuses.values(), shard_numbers),
            "transactions": _describe_transactions(statuses.values(), shard_numbers),
        }

    async def close(self) -> None:
        """Cancel the polls that are in flight."""
        await self._background.cancel()

    def _shared_poll(self) -> asyncio.Task[Outcomes]:
        now = self._clock.now()
        if self._poll is None or now >= self._poll_started_at + POLL_SHARED_S:
            self._poll = self._background.start(self._poll_others())
            self._poll_started_at = now
        return self._poll

    def _last_backup_ms(self) -> int | None:
        """Return the Unix time of the last backup, 0 if there was none, or None if it is unknown."""
        system = self._status.groups.get(SYSTEM_GROUP)
        unix_s = None if system is None else last_backup_s(system)
        return None if unix_s is None else round(1000 * unix_s)

    async def _poll_others(self) -> Outcomes:
        others = [member for member in self._status.members if member.node != self._status.name]
        outcomes = await asyncio.gather(*(self._fetch(member) for member in others))
        return {member.node: outcome for member, outcome in zip(others, outcomes, strict=True)}

    async def _fetch(self, member: Member) -> StatusResponse | OstrakaError:
        """Request a node's status. Without a route, only find out whether it runs, which needs no credentials."""
        address = member.client_address
        try:
            if not self._status.has_route_to(member.node):
                await probe_client_port(self._clients, address, self._status.poll_timeout_s)
                return reports.NoLink("there is no replica connection to it")
            transport = OneCluster(self._clients, self._status.header.cluster)
            return await STATUS.call(transport, address, StatusRequest(samples=True), self._status.poll_timeout_s)
        except TransportError:
            return ConnectionLost(f"the request of {self._status.name} failed or timed out")

    def _survey(self, members: Sequence[Member], outcomes: Outcomes, report: NodesResponse) -> Survey:
        nodes = [reports.NodeStatus(member.node, member.client_address, outcomes[member.node]) for member in members]
        return Survey(MembersResponse(header=self._status.header, members=members), nodes, report, is_by_node=True)

    def _verdict(self, survey: Survey) -> Verdict:
        """Judge the cluster like `ostraka health`."""
        if self._status.is_removed:
            removed = "This node was removed from the cluster. Open the status page of another node."
            return Verdict(Health.UNAVAILABLE, "", [removed])
        if not self._status.header.cluster:
            return verdict_at_uninformed_node(survey, "has not formed or joined a cluster yet")
        if self._is_cut_off(survey):
            return verdict_at_uninformed_node(survey, "is cut off from a majority of the nodes")
        if not self._status.knows_other_nodes:
            return verdict_at_uninformed_node(survey, "is starting")
        return verdict_of(survey)

    def _is_cut_off(self, survey: Survey) -> bool:
        """Return whether this node cannot learn the state of the cluster, not even through a relay."""
        return self._status.serving() is not None and all(map(survey.is_cut_off, survey.statuses))

    def _describe_shards(self, statuses: Mapping[str, StatusResponse]) -> Iterator[dict[str, Any]]:
        voters = _voters_by_group(statuses)
        for shard in self._status.shards().shards:
            replicas = voters[shard.group]
            leader = shard.leader_node or _reported_leader(replicas.values())  # This node may be cut off from it.
            leading = replicas.get(leader)
            yield {
                "shard": shard.shard,
                "start": printable(shard.start),
                "end": printable(shard.end),
                "leader": leader,
                "voters": list(shard.replica_nodes),
                "keys": None if leading is None or leading.recounting else leading.keys,
                "recounting": leading is not None and leading.recounting,
                "bytes": None if leading is None else leading.bytes,
                "writes_per_s": None if leading is None else leading.writes_per_s,
                "reads_per_s": sum(replica.reads_per_s for replica in replicas.values()),
                "behind": {node: _unapplied_entries(replicas.get(node), leading) for node in shard.replica_nodes},
            }

    def _describe_locks(self, statuses: Iterable[StatusResponse], shards: Iterable[int]) -> dict[str, object]:
        """Describe the locks of each shard according to this node's voter or, if it has none, to the shard's leader."""
        local = [group for group in self._status.groups.values() if group.has_state and self._status.votes_in(group.id)]
        counts = {}
        for group in local:
            table = group.machine.lessor.locks
            counts[group.shard] = _LockCounts(table.held, table.waiting)
        locks = contended_locks(local)

        # The shards without a local voter are taken from the first node that reports leading them.
        for status in statuses:
            added = {
                replica.shard: _LockCounts(replica.locks_held, replica.lock_waiters)
                for replica in status.replicas
                if replica.role == "leader" and replica.shard not in counts
            }
            locks += (lock for lock in status.locks if lock.shard in added)
            counts |= added

        return {
            "held": sum(count.held for count in counts.values()),
            "waiting": sum(count.waiting for count in counts.values()),
            "unknown_shards": len(set(shards) - counts.keys()),
            "list": [
                {
                    "name": printable(lock.name),
                    "id": quote(lock.name),
                    "holder": printable(lock.holder.encode()),
                    "held_ms": lock.held_ms,
                    "waiting": lock.waiters,
                }
                for lock in most_contended(locks)
            ],
        }


def mode_name(mode: AccessMode.ValueType) -> str:
    """Return "off", "audit" or "on"."""
    return AccessMode.Name(mode).removeprefix("ACCESS_").lower()


def _as_far_as_known(survey: Survey, *, is_starting: bool) -> NodesResponse:
    """Return the Nodes report without the conclusions that only follow from this node's missing links or notices."""
    report = NodesResponse()
    report.CopyFrom(survey.report)
    del report.shards[:]
    report.shards.extend(() if is_starting else survey.placements)
    if is_starting or survey.is_reporter_cut_off:
        report.ClearField("moves")
        report.ClearField("suspended")

    # The remedy for a lost quorum is a recovery, which this node's view alone does not justify.
    without_quorum = {shard.shard for shard in survey.report.shards if 2 * len(shard.live_voters) <= len(shard.voters)}
    for move in report.moves:
        if move.shard in without_quorum:
            move.waits_for = reports.without_remedy(move.waits_for)
    return report


def _voters_by_group(statuses: Mapping[str, StatusResponse]) -> defaultdict[int, dict[str, ReplicaStatus]]:
    """Return the status of each group's voters, by node."""
    voters: defaultdict[int, dict[str, ReplicaStatus]] = defaultdict(dict)
    for node, status in statuses.items():
        for replica in status.replicas:
            if replica.role != "learner":
                voters[replica.group][node] = replica
    return voters


def _reported_leader(replicas: Iterable[ReplicaStatus]) -> str:
    """Return the leader according to the replica with the highest ballot that knows one, or ""."""
    informed = [replica for replica in replicas if replica.leader_node]
    if not informed:
        return ""
    return max(informed, key=lambda replica: replica.ballot_round).leader_node


def _describe_member(member: Member, status: StatusResponse | None) -> dict[str, object]:
    entry: dict[str, object] = {"node": member.node, "address": member.client_address, "zone": member.zone}
    if status is not None:
        return entry | _describe_status(status)
    return entry | {"state": "silent" if member.reachable else "unreachable", "samples": []}


def _describe_status(status: StatusResponse) -> dict[str, object]:
    voters = [replica for replica in status.replicas if replica.shard != SYSTEM_SHARD and replica.role != "learner"]
    return {
        "state": "serving" if status.ready else "starting",
        "version": status.version,
        "certificate_expires_ms": status.certificate_expires_ms or None,
        "uptime_s": status.uptime_ms // 1000,
        "shards": len(voters),
        "leads": sum(replica.role == "leader" for replica in voters),
        "samples": [
            {
                "length_ms": sample.length_ms,
                "calls_per_s": round(1000 * sample.answered / max(sample.length_ms, 1), 1),
                "failed": sample.failed,
                "p50_ms": round(sample.p50_ms, 2),
                "p99_ms": round(sample.p99_ms, 2),
                "cpu": round(sample.cpu, 2),
            }
            for sample in status.samples
        ],
    }


def _membership(name: str, report: NodesResponse) -> dict[str, object]:
    """Describe the membership of the newest admitted node with this name. The result is empty during startup."""
    admitted = [node for node in report.nodes if node.node == name and node.state in (Node.ACTIVE, Node.LEAVING)]
    if not admitted:
        return {}
    node = admitted[-1]
    is_copying = reports.is_copying(node, report)
    return {
        "membership": Node.State.Name(node.state).lower(),
        "votes": node.votes,
        "groups": report.groups,
        "drained": node.drained,
        "dead": node.dead,
        "stored_bytes": node.copied_bytes if node.reachable else None,
        "free_bytes": node.free_bytes if node.reachable else None,
        "copying": {"copied_bytes": node.copied_bytes, "total_bytes": node.total_bytes} if is_copying else None,
    }


def _describe_pending(node: Node) -> dict[str, object]:
    return {"node": node.node, "address": node.replica_address, "zone": node.zone, "problem": node.problem}


def _unapplied_entries(replica: ReplicaStatus | None, leading: ReplicaStatus | None) -> int | None:
    """Return the number of decided log entries that the replica has not applied, or None if it is unknown."""
    if replica is None:
        return None
    known = replica.decided_through if leading is None else max(leading.decided_through, replica.decided_through)
    return known - replica.applied_slot


def _describe_transactions(statuses: Collection[StatusResponse], shards: Iterable[int]) -> dict[str, object]:
    """Describe the unfinished cross-shard transactions, oldest first. Only the leader of a shard reports them."""
    led = {replica.shard for status in statuses for replica in status.replicas if replica.role == "leader"}
    found = [transaction for status in statuses for transaction in status.transactions]
    oldest = nlargest(TRANSACTIONS_MAX, found, key=lambda transaction: transaction.age_ms)
    listed = [
        {
            "id": transaction.id,
            "shard": transaction.shard,
            "key": printable(transaction.anchor),
            "state": "committed" if transaction.committed else "staged",
            "age_ms": transaction.age_ms,
        }
        for transaction in oldest
    ]
    return {"count": len(found), "unknown_shards": len(set(shards) - led), "list": listed}
