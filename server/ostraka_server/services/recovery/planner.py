"""Handles an operator's request: inspects the nodes, validates the request, and returns or starts the plan."""

import asyncio
import logging
from collections.abc import Collection, Mapping

from ostraka._transport import TransportError
from ostraka._util.clock import Clock
from ostraka.v1.recovery_pb2 import GroupRecovery, InspectResponse, RecoverRequest, RecoveryPlan
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.peers.unary import NotLinked
from ostraka_server.rules.membership.directory import DIRECTORY_BYTES_MAX, Directory, NodeRecord
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.recovery.plan import Inventory, can_continue, confirmed_directory, make_plan, recorded_plan
from ostraka_server.services.recovery.remote import INSPECT_TIMEOUT_S, Nodes

SETTLE_S = 5.0
"""How long a request waits for elections to end, and for the survivors to notice that the lost nodes are gone."""

INSPECT_INTERVAL_S = 0.25

log = logging.getLogger("ostraka.node")

type Reports = Mapping[NodeRecord, InspectResponse | TransportError]
"""Each node's report, or the error with which its inspection has failed."""


class Planner:
    """Makes plans. It keeps no state, and changes nothing but this node's directory when a plan is confirmed."""

    def __init__(self, nodes: Nodes, roster: Roster, clock: Clock) -> None:
        self._nodes = nodes
        self._roster = roster
        self._clock = clock

    async def plan(self, request: RecoverRequest, timeout_s: float) -> RecoveryPlan:
        """Return the plan for a request, and start it if the request confirms it. Raises RequestFailed."""
        # The time for two inspections is kept in reserve: one that may be running at `settled_by`, and the last one.
        settled_by = self._clock.now() + min(SETTLE_S, timeout_s - 2 * INSPECT_TIMEOUT_S)
        while True:
            directory = self._roster.directory
            is_last_attempt = self._clock.now() >= settled_by
            recorded = recorded_plan(directory)
            if request.confirm and request.confirm == recorded.id:  # The request repeats a confirmation.
                return recorded

            _check_names(directory, request.lost, self._roster.own)
            reports = await self._inspect_survivors(directory, request.lost)
            inventory = Inventory(directory, reports)

            # The directory may have changed during the inspection, which is an obstacle too.
            obstacle = _link_obstacle(reports, self._roster.directory)
            if not obstacle and can_continue(recorded, inventory):
                if request.confirm:
                    raise _rejected(f"plan {recorded.id} is already running: follow it with --confirm {recorded.id}")
                return recorded
            obstacle = obstacle or inventory.obstacle()
            if not obstacle and (is_last_attempt or not inventory.may_change()):
                return self._plan_and_start_if_confirmed(request, inventory)
            if is_last_attempt:
                raise _rejected(f"{obstacle}: try again once that has changed")
            await self._clock.sleep(INSPECT_INTERVAL_S)

    async def _inspect_survivors(
        self, directory: Directory, lost: Collection[str]
    ) -> dict[NodeRecord, InspectResponse]:
        """Return each survivor's report. Raises RequestFailed unless exactly the `lost` nodes fail to respond."""
        nodes = list(directory.occupants.values())
        outcomes = await asyncio.gather(*map(self._inspect, nodes))
        reports = dict(zip(nodes, outcomes, strict=True))
        _check_responses(reports, lost)
        return {node: report for node, report in reports.items() if isinstance(report, InspectResponse)}

    async def _inspect(self, node: NodeRecord) -> InspectResponse | TransportError:
        try:
            return await self._nodes.inspect(node)
        except TransportError as error:
            return error

    def _plan_and_start_if_confirmed(self, request: RecoverRequest, inventory: Inventory) -> RecoveryPlan:
        """Return a new plan. If the request confirms it, start it by adopting a directory that records it."""
        plan = make_plan(inventory)
        if not plan.groups:
            raise _rejected(
                "every group has a quorum, so nothing needs to be recovered: use `ostraka node replace` or "
                "`ostraka node remove` for a lost node"
            )
        empty = [str(group.shard) for group in plan.groups if group.source == GroupRecovery.EMPTY]
        if empty and not request.accept_empty:
            raise _rejected(
                f"no survivor has a copy of shard {', '.join(empty)}: start a node that has one, or pass "
                "--accept-empty to continue without those keys"
            )

        if not request.confirm:
            return plan
        if request.confirm != plan.id:
            raise _rejected(
                f"{request.confirm!r} is not the ID of the current plan: run the command without --confirm, and review "
                "the plan that it prints"
            )

        directory = confirmed_directory(inventory, plan)
        if len(directory.encode()) > 2 * DIRECTORY_BYTES_MAX:  # A Hello has room for this much.
            raise _rejected("the plan is too large for the nodes to exchange: restore the cluster from a dump")
        log.warning("recovery confirmed", extra=fields(plan=plan.id, lost=", ".join(plan.lost)))
        for move in inventory.directory.requested_moves:
            copy = inventory.best_copy(move.group)
            if copy is not None and copy.replica.epoch == move.epoch:
                log.warning("cancelled a requested move", extra=fields(group=move.group, why="a recovery has begun"))
        self._roster.adopt(directory)
        return plan


def _check_names(directory: Directory, lost: Collection[str], own: NodeRecord) -> None:
    """Reject a request that is invalid whatever the other nodes report."""
    if not lost:
        raise RequestFailed(
            errors.invalid("no lost node was named: pass the name of every node that will never return")
        )
    if not directory.version:
        raise _rejected(
            "a recovery needs the node directory, which this cluster has not stored yet: start a majority of the "
            "nodes, or restore a backup into a new cluster"
        )
    known = {node.name for node in directory.nodes}  # An earlier recovery may have removed some of the lost nodes.
    unknown = [name for name in lost if name not in known]
    if unknown:
        raise RequestFailed(errors.no_such_node(unknown[0]))
    if directory.named(own.name) != directory.node(own.id):
        raise _rejected(f"node {own.name} has been removed or replaced: send the request to a surviving node")


def _check_responses(reports: Reports, lost: Collection[str]) -> None:
    """Reject a request unless exactly the lost nodes have failed to respond."""
    for node, report in reports.items():
        is_running = isinstance(report, InspectResponse | NotLinked)  # With `NotLinked`, its client port responded.
        if node.name in lost and is_running:
            raise _rejected(f"node {node.name} is still running: stop it permanently, or do not name it as lost")
    for node, report in reports.items():
        if node.name not in lost and isinstance(report, TransportError):
            raise _rejected(f"node {node.name} does not respond ({report}): start it, or name it as lost too")


def _link_obstacle(reports: Mapping[NodeRecord, InspectResponse], directory: Directory) -> str:
    """Describe why the survivors are not connected to each other and to nobody else, or return ""."""
    survivors = {node.name for node in reports}
    for node, report in reports.items():
        lost = sorted(set(report.connected) - survivors)
        if lost:
            return f"node {node.name} is still connected to node {lost[0]}, which must be stopped permanently"
        missing = sorted(survivors - {node.name, *report.connected})
        if missing:
            return f"node {node.name} is not connected to node {missing[0]}"
        if report.directory_version != directory.version:
            return f"node {node.name} has another version of the node directory"
    return ""


def _rejected(why: str) -> RequestFailed:
    return RequestFailed(Condition.CHANGE_REJECTED.reply(why))
