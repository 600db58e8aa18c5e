"""The cluster at a glance, for the status page: what this node knows, and what the others said last.

Nothing here waits. Whoever looks has the others asked anew, and sees the answers at the next look.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import nlargest
from typing import Any, Final

from ostraka.background import Background
from ostraka.clock import Clock
from ostraka.transport import STATUS, Transport, TransportError
from ostraka.v1.cluster_pb2 import ReplicaStatus, StatusRequest, StatusResponse
from ostraka.v1.lock_pb2 import LockClient
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.node.status import MemberView, NodeStatus

ASKED_AGAIN_S: Final = 1.0
ANSWER_TIMEOUT_S: Final = 1.0
LOCKS_MAX = 20
"""Of each shard, and shown."""
TRANSACTIONS_MAX = 20


@dataclass(slots=True)
class _Heard:
    """Of another node."""

    asked_at: float
    said: StatusResponse | None = None
    is_silent: bool = False
    """Its latest answer did not come."""


@dataclass(frozen=True, slots=True)
class Overview:
    """As one node sees it."""

    view: NodeStatus
    own: Callable[[], StatusResponse]
    """What this node says of itself, with samples."""
    gateway: Gateway
    transport: Transport
    clock: Clock
    _heard: dict[str, _Heard] = field(default_factory=dict)
    _asking: Background = field(default_factory=Background)

    def document(self) -> dict[str, object]:
        """For JSON."""
        members = list(self.view.members)
        said = {member.node: self._said(member) for member in members}
        statuses = [status for status in said.values() if status is not None]
        shards = list(self._shards(said))
        return {
            "cluster": self.view.cluster_name,
            "node": self.view.name,
            "problems": list(self._problems(members, said, shards)),
            "nodes": [self._node(member, said[member.node]) for member in members],
            "shards": shards,
            "locks": self._locks(),
            "transactions": _transactions(statuses),
        }

    async def close(self) -> None:
        """Ask nobody any more."""
        await self._asking.cancel()

    def _said(self, member: MemberView) -> StatusResponse | None:
        if member.node == self.view.name:
            return self.own()
        now, heard = self.clock.now(), self._heard.get(member.node)
        if heard is None:
            heard = self._heard[member.node] = _Heard(-ASKED_AGAIN_S)
        if now >= heard.asked_at + ASKED_AGAIN_S:
            heard.asked_at = now
            self._asking.start(self._ask(member.client_address, heard))
        return heard.said if member.reachable else None

    async def _ask(self, address: str, heard: _Heard) -> None:
        try:
            heard.said = await STATUS.call(self.transport, address, StatusRequest(samples=True), ANSWER_TIMEOUT_S)
            heard.is_silent = False
        except TransportError:
            heard.said, heard.is_silent = None, True

    def _is_silent(self, node: str) -> bool:
        return node in self._heard and self._heard[node].is_silent

    def _node(self, member: MemberView, status: StatusResponse | None) -> dict[str, object]:
        entry: dict[str, object] = {"node": member.node, "address": member.client_address, "zone": member.zone}
        if status is not None:
            return entry | _node(status)
        state = "unreachable" if not member.reachable else "silent" if self._is_silent(member.node) else "asked"
        return entry | {"state": state, "samples": []}

    def _problems(
        self, members: Iterable[MemberView], said: Mapping[str, StatusResponse | None], shards: Iterable[dict[str, Any]]
    ) -> Iterator[str]:
        """What somebody should look into, in sentences."""
        for member in members:
            status = said[member.node]
            if not member.reachable:
                yield f"{member.node} is unreachable."
            elif self._is_silent(member.node):
                yield f"{member.node} is not responding."
            elif status is not None and not status.ready:
                yield f"{member.node} is not ready."
        for shard in shards:
            if not shard["leader"]:
                yield f"Shard {shard['shard']} has no leader, so its keys cannot be written."
        yield from _mismatches(status for status in said.values() if status is not None)
        if self.gateway.router is None:
            yield "The cluster is not formed yet."

    def _shards(self, said: Mapping[str, StatusResponse | None]) -> Iterator[dict[str, Any]]:
        router = self.gateway.router
        by_group: dict[int, dict[str, ReplicaStatus]] = defaultdict(dict)
        for node, status in said.items():
            for replica in () if status is None else status.replicas:
                by_group[replica.group][node] = replica
        for shard in () if router is None else router.layout.shards:
            replicas = by_group[shard.group]
            own = replicas.get(self.view.name)
            leader = "" if own is None else own.leader_node
            leading = replicas.get(leader)
            yield {
                "shard": shard.shard,
                "start": shown(shard.start),
                "end": shown(shard.end),
                "leader": leader,
                "keys": None if leading is None else leading.keys,
                "bytes": None if leading is None else leading.bytes,
                "writes_per_s": None if leading is None else leading.writes_per_s,
                "reads_per_s": sum(replica.reads_per_s for replica in replicas.values()),
                "behind": {node: _behind(replicas.get(node), leading) for node in said},
            }

    def _locks(self) -> dict[str, object]:
        """From this node's own state, which has the locks of every shard."""
        parts = [group.machine.leasing for group in self.view.groups.values()]
        held = [
            (len(lock.queue), leasing.leases.time_ms - holder.held_ms, lock.name, holder.by)
            for leasing in parts
            for lock in leasing.locks.most_wanted(LOCKS_MAX)
            if (holder := lock.holder) is not None
        ]
        return {
            "held": sum(leasing.locks.held for leasing in parts),
            "waiting": sum(leasing.locks.waiting for leasing in parts),
            "list": [
                {"name": shown(name), "holder": _who(LockClient.FromString(by)), "held_ms": held_ms, "waiting": waiting}
                for waiting, held_ms, name, by in nlargest(LOCKS_MAX, held)
            ],
        }


def shown(data: bytes) -> str:
    """Text that shows `data` on one line, with escapes for what nobody sees and for what is not UTF-8."""
    text = data.decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def _mismatches(statuses: Iterable[StatusResponse]) -> Iterator[str]:
    """Describe the diverged replicas that any of the nodes reports."""
    found = {
        (replica.shard, mismatch.node, mismatch.outvoted)
        for status in statuses
        for replica in status.replicas
        for mismatch in replica.mismatches
    }
    for shard, node, outvoted in sorted(found):
        finding = (
            "has diverged from the majority" if outvoted else "differs from another replica, and no majority agrees"
        )
        yield f"The replica of shard {shard} on {node} {finding}. See OstrakaReplicaDiverged in the runbook."


def _node(status: StatusResponse) -> dict[str, object]:
    shards = [replica for replica in status.replicas if replica.shard]
    return {
        "state": "serving" if status.ready else "starting",
        "version": status.version,
        "uptime_s": status.uptime_ms // 1000,
        "shards": len(shards),
        "leads": sum(replica.role == "leader" for replica in shards),
        "samples": [
            {
                "calls_per_s": round(1000 * each.answered / max(each.length_ms, 1), 1),
                "failed": each.failed,
                "p50_ms": round(each.p50_ms, 2),
                "p99_ms": round(each.p99_ms, 2),
                "cpu": round(each.cpu, 2),
            }
            for each in status.samples
        ],
    }


def _behind(replica: ReplicaStatus | None, leading: ReplicaStatus | None) -> int | None:
    """Entries that are decided, and not applied there; None where that is not known."""
    if replica is None:
        return None
    known = replica.decided_through if leading is None else max(leading.decided_through, replica.decided_through)
    return known - replica.applied_slot


def _who(by: LockClient) -> str:
    """As `host:pid label`."""
    process = f"{by.host}:{by.pid}" if by.host else ""
    return shown(f"{process} {by.label}".strip().encode())


def _transactions(statuses: Iterable[StatusResponse]) -> dict[str, object]:
    """Over several shards, and not ended: the oldest first."""
    found = [each for status in statuses for each in status.transactions]
    listed = [
        {
            "id": each.id,
            "shard": each.shard,
            "key": shown(each.anchor),
            "state": "committed" if each.committed else "staged",
            "age_ms": each.age_ms,
        }
        for each in nlargest(TRANSACTIONS_MAX, found, key=lambda each: each.age_ms)
    ]
    return {"count": len(found), "list": listed}
