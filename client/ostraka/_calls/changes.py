"""Follows a change of the cluster's nodes until it is complete.

The cluster executes a recorded change, and the client only polls `Cluster.Nodes`. Any node can respond, so the wait
survives leader changes and the removal of the nodes that the client was configured with.
"""

from __future__ import annotations

import math
from typing import Final

from ostraka._calls.caller import Caller
from ostraka.clock import Clock
from ostraka.errors import ChangeIncomplete, OstrakaError
from ostraka.transport import NODES
from ostraka.v1.cluster_pb2 import ChangeResponse, Node, NodesRequest, NodesResponse

POLL_INTERVAL_S: Final = 0.2

_ADMITTED: Final = frozenset((Node.ACTIVE, Node.LEAVING))


class ChangeWaiter:
    """Polls the state of one change. Call `poll` until `is_complete` is true."""

    def __init__(self, caller: Caller, clock: Clock, change: ChangeResponse, timeout: float, wait_s: float) -> None:
        """`timeout` limits each request, and `wait_s`, which may be infinite, limits the whole wait."""
        self.is_complete = False
        self._caller = caller
        self._clock = clock
        self._change = change
        self._timeout = timeout
        self._wait_s = wait_s
        self._deadline = clock.now() + wait_s
        self._next_poll = -math.inf
        self._version = change.version
        self._remaining = "no node has reported the change yet"

    async def poll(self) -> NodesResponse:
        """Return the next report that reflects the change. Raises ChangeIncomplete."""
        while (report := await self._request()).version < self._version or not report.groups:
            pass  # The node's directory is behind, or the node was removed and no longer sees any group.
        self._version = report.version
        if (reason := why_abandoned(self._change, report)) is not None:
            raise ChangeIncomplete(reason)
        self._remaining = "; ".join(remaining_steps(self._change, report))
        self.is_complete = not self._remaining
        return report

    async def _request(self) -> NodesResponse:
        if self._next_poll > self._clock.now():
            await self._caller.pause(min(self._next_poll, self._deadline))
        if (left := self._deadline - self._clock.now()) <= 0:
            raise ChangeIncomplete(f"the change is still in progress after {self._wait_s:g} s: {self._remaining}")
        try:
            report = await self._caller.call_any(NODES, NodesRequest(), write=False, timeout=min(left, self._timeout))
        except OstrakaError as error:
            why = f"the change was recorded, but its progress is unknown: {error.what}: {error.why}"
            raise ChangeIncomplete(why) from error
        self._next_poll = self._clock.now() + POLL_INTERVAL_S
        admitted = {node.client_address for node in report.nodes if node.state in _ADMITTED}
        if admitted != set(self._caller.router.nodes.members):  # Learn of the new nodes before the old ones stop.
            await self._caller.refresh(min(self._next_poll, self._deadline))
        return report


def remaining_steps(change: ChangeResponse, report: NodesResponse) -> list[str]:
    """Describe what a change still waits for. The result is empty if the change is complete."""
    steps = []
    for node in report.nodes:
        if node.id in change.joining and node.copies < report.groups:
            contact = "" if node.reachable else " and is unreachable"
            steps.append(f"{node.node} has copied {node.copies} of {report.groups} groups{contact}")
    if report.moves:
        steps.append(f"the voters of {len(report.moves)} of {report.groups} groups have yet to move")
        steps += [f"waiting in group {move.shard}: {move.waits_for}" for move in report.moves if move.waits_for][:1]
    elif change.moves and not change.leaving and not report.settled and not steps:  # A removal implies this step.
        steps.append("the new voters have yet to elect their leaders and catch up")
    leaving = (node for node in report.nodes if node.id in change.leaving and node.state != Node.REMOVED)
    return steps + [f"{node.node} is not removed yet" for node in leaving]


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
    return None
