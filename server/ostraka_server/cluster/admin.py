"""Executes an operator's requests to transfer leadership, split a shard, change the nodes or finish an upgrade.

Any node accepts these requests. A node that does not lead the group forwards the request once, as the same RPC, to the
leader (`peers/unary.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, TypeVar

from google.protobuf.message import DecodeError, Message

from ostraka.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.transport import SHARDS, SPLIT, TRANSFER_LEADER, Method, Transport, TransportError
from ostraka.transport.identity import OneCluster
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Error, Reply
from ostraka_server.calls import errors
from ostraka_server.cluster.leader_balancer import LeaderBalancer
from ostraka_server.cluster.node_changes import ChangeRequest, NodeChanges
from ostraka_server.cluster.splitter import Splitter
from ostraka_server.cluster.upgrade import Upgrade
from ostraka_server.gateway.local import LocalReplicas
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.levels import Level
from ostraka_server.membership.directory import State
from ostraka_server.membership.roster import Roster
from ostraka_server.placement.view import View
from ostraka_server.shard.transfer import TransferFailure, transfer

Response = TypeVar("Response", bound=Message)

CHECK_TIMEOUT_S = 1.0
"""The timeout for checking the leader's cluster ID before a request is forwarded."""

TIMEOUT_FRACTION = 0.95
"""The fraction of the caller's timeout after which the node responds, because its error says more than a timeout."""


class Admin:
    """Each method returns the response to its RPC, or a `Reply` that holds the error."""

    def __init__(
        self,
        local: LocalReplicas,
        splitter: Splitter,
        balancer: LeaderBalancer,
        upgrade: Upgrade,
        changes: NodeChanges,
        *,
        roster: Roster,
        view: Callable[[], View],
        clients: Transport,
        clock: Clock,
    ) -> None:
        """Create the handler of the administrative RPCs.

        `clients` carries RPCs to the other nodes.
        """
        self._local = local
        self._table = local.table
        self._splitter = splitter
        self._balancer = balancer
        self._upgrade = upgrade
        self._clients = clients
        self._changes = changes
        self._roster = roster
        self._view = view
        self._clock = clock

    async def transfer_leader(
        self, request: pb.TransferLeaderRequest, timeout_s: float
    ) -> pb.TransferLeaderResponse | Reply:
        """Make the requested node the leader of a shard, and return once it leads."""
        descriptor = self._table.descriptor(request.shard)  # A shard has the same number as its group.
        if descriptor is None:
            return errors.no_such_shard(request.shard)
        if (node := self._roster.directory.named(request.node)) is None:
            return errors.no_such_node(request.node)
        group = self._local.groups.get(descriptor.shard.group)
        if group is not None and descriptor.leader == request.node:  # Without a replica, this may be seconds old.
            return pb.TransferLeaderResponse()
        if group is None or not group.leads:
            return await self.forward(TRANSFER_LEADER, descriptor.shard.group, request, timeout_s)
        target = node.replica_in(group.id)
        active = self._roster.directory.in_state(State.ACTIVE)
        eligible = [each for each in active if each.replica_in(group.id) in group.voters and not each.is_drained]
        if node not in eligible:
            return errors.not_a_voter(request.node, request.shard, sorted(each.name for each in eligible))
        is_balanced = group.id != SYSTEM_GROUP and not self._table.has_one_shard and target != group.replica.id
        failure = await transfer(group, target, self._clock, self._clock.now() + TIMEOUT_FRACTION * timeout_s)
        if failure is TransferFailure.BUSY:
            return errors.transfer_busy(request.shard, failure.value)
        if failure is not None:
            is_definite = failure is TransferFailure.NOT_CAUGHT_UP
            return errors.transfer_failed(request.shard, request.node, failure.value, surely_not_done=is_definite)
        if is_balanced:
            self._balancer.drain()
        return pb.TransferLeaderResponse()

    async def split(self, request: pb.SplitRequest, timeout_s: float) -> pb.SplitResponse | Reply:
        """Split a shard at the requested key or at its median key, and return once the new shard has a leader."""
        if not request.key and not request.shard:
            return errors.invalid(
                "key and shard are both unset: pass the first key of the new shard, or the shard to split"
            )
        shard = self._table.layout.shard_of(request.key) if request.key else self._table.shard(request.shard)
        if shard is None:
            return errors.no_such_shard(request.shard)
        if request.key != (shard.start or b"\0"):
            group = self._local.groups.get(shard.group)
            if group is None or not group.leads:
                return await self.forward(SPLIT, shard.group, request, timeout_s)
            deadline = self._clock.now() + TIMEOUT_FRACTION * timeout_s
            result = await self._splitter.split(shard.group, request.key or None, deadline)
            if isinstance(result, Reply):
                return result
            shard = self._table.layout.shard_of(result)
        return pb.SplitResponse(shard=shard.shard, key=shard.start)

    async def change_nodes(
        self, method: Method[pb.ChangeResponse], request: ChangeRequest, timeout_s: float
    ) -> pb.ChangeResponse | Reply:
        """Record a request to change the nodes or the placement. `method` is the RPC that has delivered it."""
        system = self._local.groups[SYSTEM_GROUP]
        if system.leads:
            return await self._changes.execute(request, self._clock.now() + TIMEOUT_FRACTION * timeout_s)
        view = self._view()
        if self._table.leader_of(SYSTEM_GROUP) is None:
            return errors.no_system_quorum(view.names(n.id for n in view.directory.admitted if n.id not in view.live))
        known = view.groups.get(SYSTEM_GROUP)
        if not view.directory.version and (known is None or known.feature_level < Level.MEMBERSHIP):
            # The leader may run a release that does not have this RPC.
            return self.too_low("changing the nodes or the placement of a cluster", Level.MEMBERSHIP)
        return await self.forward(method, SYSTEM_GROUP, request, timeout_s)

    async def finish_upgrade(self, without: Collection[str], timeout_s: float) -> pb.FinishUpgradeResponse | Reply:
        """Raise every group to the highest feature level that a node supports, if all nodes support it.

        `without` names nodes that are permanently down, and that the upgrade must not wait for.
        """
        goal = self._upgrade.goal
        if missing := self._upgrade.missing_without(without):
            return errors.upgrade_blocked(goal, missing)
        if not await self._upgrade.finish(self._clock.now() + timeout_s, without):
            return errors.deadline(surely_not_done=False)
        return pb.FinishUpgradeResponse(feature_level=goal)

    def too_low(self, what: str, level: int) -> Reply:
        """Return the error for a request that needs a higher feature level. See `Upgrade.rejection`."""
        return self._upgrade.rejection(what, level)

    async def forward(
        self,
        method: Method[Response],
        group: int,
        request: Any,
        timeout_s: float,
    ) -> Response | Reply:
        """Send an RPC to the leader of a group, at most once. `request` is a message with a `forwarded` field."""
        leader = self._table.leader_of(group)
        address = self._roster.client_addresses.get(leader or "")
        if leader is None or not address:
            return errors.no_leader(group)  # A shard has the same number as its group.
        if request.forwarded:
            return errors.not_leader(group, leader, address)
        request.forwarded = True
        deadline = self._clock.now() + timeout_s
        try:  # A harmless request first finds out whether the node is frozen, down or in another cluster.
            checked = OneCluster(self._clients, self._local.groups[SYSTEM_GROUP].cluster)
            await checked.unary(address, SHARDS.path, b"", min(CHECK_TIMEOUT_S, timeout_s / 2))
        except TransportError as failed:
            reply = errors.connection_lost(leader, surely_not_done=True)
            reply.error.message += f" ({failed.error.message})"
            return reply
        try:
            left_s = deadline - self._clock.now()
            data = await self._clients.unary(address, method.path, request.SerializeToString(), left_s)
            return method.response.FromString(data)
        except TransportError as failed:
            return Reply(error=_forwarding_error(leader, failed.error))
        except DecodeError:
            expected = method.response.DESCRIPTOR.name
            return Reply(error=to_wire(Status.INTERNAL, f"the response from {leader} is not a valid {expected}"))


def _forwarding_error(leader: str, error: Error) -> Error:
    """Return the error for the caller of a forwarded RPC that has failed with `error`."""
    if error.detail.reason or error.detail.surely_not_done:
        return error
    if error.code in (Status.UNAVAILABLE, Status.CANCELLED):  # The caller's own connection is intact.
        return errors.connection_lost(leader, surely_not_done=False).error
    if error.code == Status.FAILED_PRECONDITION:  # Older releases give no reason for a failed transfer.
        return to_wire(Status.FAILED_PRECONDITION, error.message, reason=Reason.DEADLINE)
    return error
