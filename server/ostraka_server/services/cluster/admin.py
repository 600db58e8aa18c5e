"""Executes an operator's requests to transfer leadership, split a shard, change the nodes or finish an upgrade.

Each `group_to_` method validates a request, and returns the group whose leader must execute it. It returns None if
the request is already fulfilled. `admin/dispatcher.py` calls it first, and forwards the request if necessary.
"""

from collections.abc import Callable

from ostraka._util.clock import Clock
from ostraka.v1 import cluster_pb2 as pb
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.transfer import TransferFailure, transfer
from ostraka_server.routing.gateway.local import LocalReplicas
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.membership.directory import State
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.placement.view import View
from ostraka_server.services.cluster.leader_balancer import LeaderBalancer
from ostraka_server.services.cluster.node_changes import ChangeRequest, NodeChanges
from ostraka_server.services.cluster.splitter import Splitter
from ostraka_server.services.cluster.upgrade import Upgrade

TIMEOUT_FRACTION = 0.9
"""The fraction of the caller's timeout after which the node responds, because its error says more than a timeout."""


class Admin:
    """Handles the administrative RPCs. Each method raises RequestFailed with the error for the client."""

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
        clock: Clock,
    ) -> None:
        self._local = local
        self._table = local.table
        self._splitter = splitter
        self._balancer = balancer
        self._upgrade = upgrade
        self._changes = changes
        self._roster = roster
        self._view = view
        self._clock = clock

    def group_to_transfer(self, request: pb.TransferLeaderRequest) -> int | None:
        """Route a transfer of leadership."""
        descriptor = self._table.descriptor(request.shard)  # A shard has the same number as its group.
        if descriptor is None:
            raise RequestFailed(errors.no_such_shard(request.shard))
        if self._roster.directory.named(request.node) is None:
            raise RequestFailed(errors.no_such_node(request.node))

        # A node without a replica knows the leader only from notices, which may be seconds old.
        has_replica = descriptor.shard.group in self._local.groups
        return None if has_replica and descriptor.leader == request.node else descriptor.shard.group

    async def transfer_leader(self, request: pb.TransferLeaderRequest, timeout_s: float) -> pb.TransferLeaderResponse:
        """Make the requested node the leader of a shard, and return once it leads."""
        number = self.group_to_transfer(request)
        node = self._roster.directory.occupants[request.node]
        if number is None:  # The node leads already, but may be about to transfer the shard.
            self._balancer.announce_manual_transfer(request.shard, node.id)
            return pb.TransferLeaderResponse()

        group = self._local.groups[number]
        target = node.replica_in(group.id)
        active = self._roster.directory.in_state(State.ACTIVE)
        eligible = [voter for voter in active if voter.replica_in(group.id) in group.voters and not voter.is_drained]
        if node not in eligible:
            names = sorted(voter.name for voter in eligible)
            raise RequestFailed(errors.not_a_voter(request.node, request.shard, names))

        changes_balance = group.id != SYSTEM_GROUP and not self._table.has_one_shard and target != group.replica.id
        self._balancer.announce_manual_transfer(group.id, node.id)  # The target must know of it before it leads.
        failure = await transfer(group, target, self._clock, self._deadline(timeout_s))
        if failure is not None:
            is_definite = failure is not TransferFailure.UNCONFIRMED
            if is_definite:
                self._balancer.withdraw_manual_transfer(group.id)
            if failure is TransferFailure.BUSY:
                raise RequestFailed(errors.transfer_busy(request.shard, failure.value))
            raise RequestFailed(
                errors.transfer_failed(request.shard, request.node, failure.value, surely_not_done=is_definite)
            )

        if changes_balance:  # The other nodes would otherwise give this node a shard back, to even out the counts.
            self._balancer.record_manual_unload()
        return pb.TransferLeaderResponse()

    def group_to_split(self, request: pb.SplitRequest) -> int | None:
        """Route a split."""
        if not request.key and not request.shard:
            raise RequestFailed(
                errors.invalid(
                    "key and shard are both unset: pass the first key of the new shard, or the shard to split"
                )
            )

        shard = self._table.layout.shard_of(request.key) if request.key else self._table.shard(request.shard)
        if shard is None:
            raise RequestFailed(errors.no_such_shard(request.shard))
        is_boundary = request.key == (shard.start or b"\0")  # The smallest valid key is a single zero byte.
        return None if is_boundary else shard.group

    async def split(self, request: pb.SplitRequest, timeout_s: float) -> pb.SplitResponse:
        """Split a shard at the requested key or at its median key, and return once the new shard has a leader."""
        key = request.key
        group = self.group_to_split(request)
        if group is not None:
            key = await self._splitter.split(group, key or None, self._deadline(timeout_s))
        shard = self._table.layout.shard_of(key)
        return pb.SplitResponse(shard=shard.shard, key=shard.start)

    def group_to_change_nodes(self) -> int:
        """Route a change of the nodes or the placement."""
        if self._local.groups[SYSTEM_GROUP].leads:
            return SYSTEM_GROUP

        view = self._view()
        if self._table.leader_of(SYSTEM_GROUP) is None:
            down = [node.id for node in view.directory.admitted if node.id not in view.live]
            raise RequestFailed(errors.no_system_quorum(view.names(down)))

        return SYSTEM_GROUP

    async def change_nodes(self, request: ChangeRequest, timeout_s: float) -> pb.ChangeResponse:
        """Record a request to change the nodes or the placement."""
        return await self._changes.execute(request, self._deadline(timeout_s))

    async def finish_upgrade(self, request: pb.FinishUpgradeRequest, timeout_s: float) -> pb.FinishUpgradeResponse:
        """Raise every group to the highest feature level that a node supports, if all nodes support it.

        `request.without` names nodes that are permanently down, and that the upgrade must not wait for.
        """
        goal = self._upgrade.goal
        obstacles = self._upgrade.obstacles_without(request.without)
        if obstacles:
            raise RequestFailed(errors.upgrade_blocked(goal, obstacles))
        if not await self._upgrade.finish(self._deadline(timeout_s), request.without):
            raise RequestFailed(errors.deadline(surely_not_done=False))
        return pb.FinishUpgradeResponse(feature_level=goal)

    def _deadline(self, timeout_s: float) -> float:
        return self._clock.now() + TIMEOUT_FRACTION * timeout_s
