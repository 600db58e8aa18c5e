"""Records requests to change the nodes or the placement in the node directory. It runs on the system group's leader."""

import logging
from collections.abc import Callable
from typing import NamedTuple

from ostraka._transport import STATUS, Transport, TransportError
from ostraka._util.clock import Clock
from ostraka.v1.cluster_pb2 import (
    AddNodeRequest,
    ChangeResponse,
    ConfigurePlacementRequest,
    DrainNodeRequest,
    MoveReplicaRequest,
    PreferLeadersRequest,
    RemoveNodesRequest,
    ReplaceNodeRequest,
    ShardMove,
    StatusRequest,
)
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.peers.admission.hellos import printable
from ostraka_server.routing.peers.unary import DENIALS, probe_client_port
from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.placement.changes import Cause, Change, Changes, Rejection
from ostraka_server.rules.placement.view import View
from ostraka_server.services.cluster.directory_store import DirectoryStore
from ostraka_server.services.cluster.survey import describe_moves

ChangeRequest = (
    AddNodeRequest
    | ReplaceNodeRequest
    | RemoveNodesRequest
    | DrainNodeRequest
    | MoveReplicaRequest
    | ConfigurePlacementRequest
    | PreferLeadersRequest
)


GRACE_S = 2.0
"""How long a request waits for a node or a group that is not ready, such as a node that has just been started.

Scripts send a request right after starting a node.
"""

POLL_S = 0.1
"""How often a request is validated again during `GRACE_S`."""

ADMIT_INTERVAL_S = 1.0
"""How often pending nodes are admitted if `placement.admit` is "auto"."""

ADMIT_TIMEOUT_S = 16.0
"""An admission is a read and a write. Each of them can wait for several syncs of a slow disk."""

CLIENT_PORT_TIMEOUT_S = 1.0
"""How long a new node may take to respond at its client address."""

_ERRORS: dict[Cause, Callable[[str], Reply]] = {
    Cause.INVALID: errors.invalid,
    Cause.UNKNOWN_NODE: errors.unknown_node,
    Cause.UNKNOWN_SHARD: errors.unknown_shard,
    Cause.CONFLICT: errors.change_rejected,
    Cause.NOT_READY: errors.change_rejected,
}

log = logging.getLogger("ostraka.node")


class _Rejected(NamedTuple):
    """The error for a request that is not possible now."""

    reply: Reply
    is_temporary: bool
    """Whether the cause may be gone within moments, so that the request waits for up to `GRACE_S`."""


class NodeChanges:
    """Validates each request against the latest directory, and stores the result with a conditional write."""

    def __init__(
        self,
        store: DirectoryStore,
        roster: Roster,
        view: Callable[[], View],
        clients: Transport,
        clock: Clock,
    ) -> None:
        self._store = store
        self._roster = roster
        self._view = view
        self._clients = clients
        self._clock = clock

    async def execute(self, request: ChangeRequest, deadline: float) -> ChangeResponse:
        """Record a request, and return the response. Raises RequestFailed.

        If another request is recorded first, this one is validated again, as if it had arrived later.
        """
        now = self._clock.now()
        grace_ends = min(now + GRACE_S, (now + deadline) / 2)  # At least half of the time remains for the write.
        while True:
            # A deposed leader must not reject a request, or report it as recorded, because of an outdated directory.
            await self._store.refresh(deadline)
            view = self._view()
            decision = self._decide(request, view)
            if isinstance(decision, _Rejected):
                if not decision.is_temporary or self._clock.now() >= grace_ends:
                    raise RequestFailed(decision.reply)
                await self._clock.sleep(POLL_S)
                continue

            changes_nothing = decision.directory.version == view.directory.version
            if changes_nothing or request.dry_run:
                warnings = await self._check_client_addresses(decision, view, deadline)
                return _response(request, decision, view.directory.version, warnings, changed=False)

            is_stored = await self._store.write(decision.directory, deadline)
            if is_stored:
                _log_change(view.directory, decision.directory)
                warnings = await self._check_client_addresses(decision, view, deadline)
                for warning in warnings:
                    log.warning("admitted a node that clients may not reach", extra=fields(why=warning))
                return _response(request, decision, decision.directory.version, warnings, changed=True)

    async def admit_automatically(self) -> None:
        """Admit every pending node until cancelled. A node that has the name of a stopped node replaces that node."""
        logged: dict[str, str] = {}  # Each node's last rejection is kept, so that it is not logged every second.
        while True:
            await self._clock.sleep(ADMIT_INTERVAL_S)
            logged = {name: why for name, why in logged.items() if name in self._roster.applicants}
            for name, applicant in list(self._roster.applicants.items()):
                if applicant.problem:
                    continue

                is_new = self._roster.directory.named(name) is None
                request = AddNodeRequest(node=name) if is_new else ReplaceNodeRequest(old_node=name)
                try:
                    await self.execute(request, self._clock.now() + ADMIT_TIMEOUT_S)
                except RequestFailed as failed:
                    why = failed.reply.error.message
                    if logged.get(name) != why:
                        logged[name] = why
                        log.warning("cannot admit a pending node", extra=fields(node=name, why=why))

    async def _check_client_addresses(self, change: Change, before: View, deadline: float) -> list[str]:
        """Return a warning for each new node that does not respond at its client address.

        This is no reason for a rejection, because an address such as a published container port may work only for
        clients. A firewall may also close all client ports to the nodes, so there is a warning only if an existing
        node does respond at its client address.
        """
        new = change.view.records(set(change.joining) - before.nodes.keys())
        existing = before.records(before.live.keys() - {self._roster.own.id})
        if not new or not existing:
            return []

        # A new node gets at most half of the remaining time, and the existing node half of that. One probe of each
        # therefore leaves time for the response.
        timeout_s = min(CLIENT_PORT_TIMEOUT_S, (deadline - self._clock.now()) / 2)
        try:
            await probe_client_port(self._clients, existing[0].contact.client_address, timeout_s / 2)
        except TransportError:
            return []

        warnings = []
        for node in new:
            failure = await self._probe(node, timeout_s)
            if failure:
                warnings.append(
                    f"node {self._roster.own.name} cannot reach node {node.name} at its client address "
                    f"{node.contact.client_address} ({failure}): if clients cannot either, correct advertise_client "
                    f"and restart node {node.name}"
                )
        return warnings

    async def _probe(self, node: NodeRecord, timeout_s: float) -> str:
        """Return why a node does not respond at its client address, or "". Demanding credentials is a response."""
        try:
            status = await STATUS.call(self._clients, node.contact.client_address, StatusRequest(), timeout_s)
        except TransportError as failed:
            return "" if failed.error.code in DENIALS else printable(failed.error.message)
        return "" if status.header.node == node.name else f"node {printable(status.header.node)} responds there"

    def _decide(self, request: ChangeRequest, view: View) -> Change | _Rejected:
        """Validate a request against a view, without storing anything."""
        if not view.directory.is_stored and not view.can_store_directory:
            return _Rejected(errors.below_minimum_level(), is_temporary=True)

        changes = Changes(view, self._roster.applicants, self._roster.founders)
        try:
            return _dispatch(changes, request)
        except Rejection as rejection:
            reply = _ERRORS[rejection.cause](str(rejection))
            return _Rejected(reply, is_temporary=rejection.cause is Cause.NOT_READY)


def _dispatch(changes: Changes, request: ChangeRequest) -> Change:
    match request:
        case AddNodeRequest():
            return changes.add(request.node)
        case ReplaceNodeRequest():
            return changes.replace(request.old_node, request.new_node)
        case RemoveNodesRequest():
            nodes = list(request.nodes)
            return changes.cancel(nodes) if request.cancel else changes.remove(nodes)
        case DrainNodeRequest():
            return changes.undrain(request.node) if request.cancel else changes.drain(request.node, request.duration_ms)
        case MoveReplicaRequest():
            return changes.move(request.shard, request.from_node, request.to_node)
        case ConfigurePlacementRequest():
            factor = request.replication_factor if request.HasField("replication_factor") else None
            paused = request.paused if request.HasField("paused") else None
            return changes.configure(factor, paused, allow_lower=request.allow_lower)
        case PreferLeadersRequest():
            return changes.prefer_leaders(request.zones)


def _response(
    request: ChangeRequest, change: Change, version: int, warnings: list[str], *, changed: bool
) -> ChangeResponse:
    response = ChangeResponse(
        changed=changed,
        version=version,
        joining=change.joining,
        leaving=change.leaving,
        moves=describe_moves(change.view, change.moves),
        warnings=[*change.warnings, *warnings],
    )
    if isinstance(request, DrainNodeRequest) and not request.cancel:
        response.draining = change.directory.occupants[request.node].id
    elif isinstance(request, MoveReplicaRequest):
        source = [request.from_node]
        target = [request.to_node]
        response.requested.CopyFrom(
            ShardMove(shard=request.shard, from_nodes=source, to_nodes=target, reason=ShardMove.REQUESTED)
        )
    elif isinstance(request, PreferLeadersRequest):
        response.leader_zones.extend(request.zones)
    return response


def _log_change(before: Directory, after: Directory) -> None:
    for node in after.nodes:
        if node.changed_in == after.version:
            state = "drained" if node.is_drained else node.state.name.lower()
            what = fields(node=node.name, id=f"{node.id:016x}", state=state, version=after.version)
            log.info("changed the node directory", extra=what)
    if (before.replication_factor, before.paused) != (after.replication_factor, after.paused):
        what = fields(replicas=after.replication_factor, paused=after.paused, version=after.version)
        log.info("changed the placement settings", extra=what)
    if before.leader_zones != after.leader_zones:
        what = fields(zones=",".join(after.leader_zones), version=after.version)
        log.info("changed the preferred zones for leaders", extra=what)
