"""Follows a change of the cluster's nodes or placement until it is complete.

The cluster executes a recorded change, and the client only polls `Cluster.Nodes`. Any node can respond, so the wait
survives leader changes and the removal of the nodes that the client was configured with.

A `ChangeResponse` does not state its kind. The fields that are set determine what the wait is for:

    requested.to_nodes   A replica moves. The shard must have the new voter and a leader.
    leaving              These nodes must be removed.
    joining              These nodes must have their copies. A replacement also has `leaving`.
    draining             This node must lead no group, and its shards must have other leaders.
    leader_zones         No shard's leader may still have to move.
    only moves           The placement was configured, and the resulting moves must be done.

A change waits only for its own moves. Balancing or a blocked repair elsewhere must not delay a removal or a drain.
A wait that ends early always raises ChangeIncomplete, because other errors would claim that nothing was changed.
"""

import math
from collections.abc import Iterable
from typing import Final

from ostraka._core.calls.caller import ClusterCaller
from ostraka._transport import NODES
from ostraka._util.clock import Clock
from ostraka.errors import ChangeIncomplete, OstrakaError
from ostraka.v1.cluster_pb2 import ChangeResponse, Node, NodesRequest, NodesResponse, ShardMove, ShardPlacement

POLL_INTERVAL_S: Final = 0.2
VANISHED_S: Final = 3.0
"""The time for which a requested move must be neither listed nor complete to count as abandoned. A node can learn that
the request is gone before it learns of the new voters."""

_ADMITTED: Final = frozenset((Node.ACTIVE, Node.LEAVING))
_OPTIONAL: Final = frozenset((ShardMove.ZONES, ShardMove.SPACE, ShardMove.BALANCE))
"""The reasons of the moves that are not part of a removal.

Such a move can seem to start at a leaving node, because the replacement of that node may have the same name.
"""


class ChangeWaiter:
    """Polls the state of one change. Call `poll` until `is_complete` is true."""

    def __init__(
        self, caller: ClusterCaller, clock: Clock, change: ChangeResponse, timeout: float, wait_s: float
    ) -> None:
        """`timeout` limits each request, and `wait_s`, which may be infinite, limits the whole wait."""
        self.is_complete = False
        self._caller = caller
        self._clock = clock
        self._change = change
        self._timeout = timeout
        self._wait_s = wait_s
        self._deadline = clock.now() + wait_s
        self._next_poll_at = -math.inf
        self._version = change.version
        """The newest version of the node directory so far. Older reports are ignored."""
        self._missing_since: float | None = None
        """The time since which the requested move has been neither listed nor complete, or None."""
        self._remaining = "no node has reported the change yet"
        """Describes what the change still waits for, for the error after a timeout."""

    async def poll(self) -> NodesResponse:
        """Return the next report that reflects the change. Raises ChangeIncomplete."""
        # The node's directory may be behind, or the node may have been removed and no longer see any group.
        report = await self._request()
        while report.version < self._version or not report.groups:
            report = await self._request()
        self._version = report.version

        reason = why_abandoned(self._change, report)
        if reason is not None:
            raise ChangeIncomplete(reason)
        self._check_requested_move(report)

        self._remaining = "; ".join(remaining_steps(self._change, report))
        self.is_complete = not self._remaining
        return report

    def _check_requested_move(self, report: NodesResponse) -> None:
        """Raise ChangeIncomplete if the requested move has been neither listed nor complete for `VANISHED_S`."""
        move = self._change.requested
        if not move.to_nodes or _has_moved(move, report) or own_moves(self._change, report, report.moves):
            self._missing_since = None
        elif self._missing_since is None:
            self._missing_since = self._clock.now()
        elif self._clock.now() >= self._missing_since + VANISHED_S:
            target = ", ".join(move.to_nodes)
            raise ChangeIncomplete(
                f"the cluster has abandoned the move of shard {move.shard}: make sure that {target} is running and has "
                "disk space first"
            )

    async def _request(self) -> NodesResponse:
        if self._next_poll_at > self._clock.now():
            await self._caller.pause(min(self._next_poll_at, self._deadline))
        left_s = self._deadline - self._clock.now()
        if left_s <= 0:
            raise ChangeIncomplete(f"the change is still in progress after {self._wait_s:g} s: {self._remaining}")

        try:
            report = await self._caller.call_any(NODES, NodesRequest(), write=False, timeout=min(left_s, self._timeout))
        except OstrakaError as error:
            why = f"the change was recorded, but its progress is unknown: {error.what}: {error.why}"
            raise ChangeIncomplete(why) from error
        self._next_poll_at = self._clock.now() + POLL_INTERVAL_S

        # The client must learn of the new nodes before the old ones stop.
        admitted = {node.client_address for node in report.nodes if node.state in _ADMITTED}
        if admitted != set(self._caller.router.nodes.members):
            await self._caller.refresh(min(self._next_poll_at, self._deadline))
        return report


def own_moves(change: ChangeResponse, report: NodesResponse, moves: Iterable[ShardMove]) -> list[ShardMove]:
    """Return those of `moves` that the change waits for."""
    if change.requested.to_nodes:
        wanted = change.requested
        return [move for move in moves if (move.shard, move.to_nodes) == (wanted.shard, wanted.to_nodes)]
    if change.leaving:
        leaving = {node.node for node in report.nodes if node.id in change.leaving}
        return [move for move in moves if leaving.intersection(move.from_nodes) and move.reason not in _OPTIONAL]
    if change.joining:
        joining = {node.node for node in report.nodes if node.id in change.joining}
        return [move for move in moves if not move.blocked or joining.intersection(move.to_nodes)]
    if change.draining or not change.moves:
        return []

    # The change has configured the placement. A blocked move counts only if it changes the number of voters.
    resized = {shard.shard for shard in report.shards if len(shard.voters) != shard.wanted_voters}
    return [move for move in moves if not move.blocked or move.shard in resized]


def pending_leaders(change: ChangeResponse, report: NodesResponse) -> list[ShardPlacement]:
    """Return the shards whose leaders the change waits for."""
    return [shard for shard in report.shards if shard.leader_pending] if change.leader_zones else []


def needed_copies(node: Node) -> int:
    """Return the number of groups that a node must have. Even a node without votes has the system group."""
    return max(node.votes, 1)


def groups_led(node: Node) -> int:
    """Return the number of groups that a node leads. `Node.leaders` does not count the system group."""
    return node.leaders + 1 if node.leads_system_group else node.leaders


def remaining_steps(change: ChangeResponse, report: NodesResponse) -> list[str]:
    """Describe what a change still waits for. The result is empty if the change is complete."""
    steps = _node_steps(change, report)

    pending = pending_leaders(change, report)
    if pending:
        steps.append(f"the leaders of {len(pending)} of the shards have yet to move")
        steps.append(f"waiting in shard {pending[0].shard}: {pending[0].leader_elsewhere}")

    moves = own_moves(change, report, report.moves)
    if moves:
        steps.append(f"the voters of {len({move.shard for move in moves})} of {report.groups} groups have yet to move")
        waiting = [move for move in moves if move.waits_for]
        if waiting:
            steps.append(f"waiting in group {waiting[0].shard}: {waiting[0].waits_for}")
    elif not steps and not _has_taken_effect(change, report):
        steps.append("the groups have yet to elect their leaders and catch up")

    leaving = [node for node in report.nodes if node.id in change.leaving and node.state != Node.REMOVED]
    return steps + [f"{node.node} is not removed yet" for node in leaving]


def _node_steps(change: ChangeResponse, report: NodesResponse) -> list[str]:
    """Describe the copies that joining nodes still lack, and the groups that a draining node still leads."""
    steps = []
    for node in report.nodes:
        if node.id in change.joining and node.copies < needed_copies(node):
            contact = "" if node.reachable else " and is unreachable"
            steps.append(f"{node.node} has copied {node.copies} of {needed_copies(node)} groups{contact}")
        led = groups_led(node)
        if node.id == change.draining and led:
            steps.append(f"{node.node} still leads {led} of {report.groups} groups")
    return steps


def _has_taken_effect(change: ChangeResponse, report: NodesResponse) -> bool:
    """Return whether the groups that a change has affected are serving again. A removal implies that they are."""
    move = change.requested
    if move.to_nodes:
        has_leader = all(shard.leader_node for shard in report.shards if shard.shard == move.shard)
        return _has_moved(move, report) and has_leader
    if change.draining:
        drained = {node.node for node in report.nodes if node.id == change.draining}
        return all(shard.leader_node for shard in report.shards if drained.intersection(shard.voters))
    if change.leaving or not change.moves:
        return True

    # The cluster does not settle while it has other moves, for which this change must not wait.
    return bool(report.moves) or report.settled


def _has_moved(move: ShardMove, report: NodesResponse) -> bool:
    return any(shard.shard == move.shard and set(move.to_nodes) <= set(shard.voters) for shard in report.shards)


def why_abandoned(change: ChangeResponse, report: NodesResponse) -> str | None:
    """Return why a change can no longer complete, if a later request has reversed it."""
    nodes = {node.id: node for node in report.nodes}
    for leaving in change.leaving:
        if leaving in nodes and nodes[leaving].state == Node.ACTIVE:
            return f"the removal of {nodes[leaving].node} was cancelled by another request"
    for joining in change.joining:
        if joining not in nodes or nodes[joining].state == Node.REMOVED:
            name = nodes[joining].node if joining in nodes else "the new node"
            return f"{name} was removed by another request"
    if change.draining in nodes and not nodes[change.draining].drained:
        return f"the drain of {nodes[change.draining].node} has expired, or was ended by another request"
    if change.leader_zones and change.leader_zones != report.leader_zones:
        return "the preferred zones were changed by another request"
    return None
