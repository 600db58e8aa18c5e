"""Builds this node's view of the cluster for `placement/`, and describes planned moves in the terms of the API."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from math import inf

from ostraka._util.clock import Clock
from ostraka.v1.cluster_pb2 import ShardMove
from ostraka_server.base.config.sections import Placement
from ostraka_server.base.levels import MINIMUM
from ostraka_server.routing.peers.admission.member_levels import MemberLevels
from ostraka_server.rules.membership.directory import USUAL_REPLICATION_FACTOR, Directory, NodeId
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.placement.history import STARTING_S, NodeHistory
from ostraka_server.rules.placement.moves import PlannedMove
from ostraka_server.rules.placement.view import View, add_progress
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.wire.membership_pb2 import Notices, Observations

OBSERVE_INTERVAL_S = 0.5
"""How often a node records which other nodes it is in contact with."""


class Survey:
    """Collects what this node knows about the other nodes, and publishes its own observations of them."""

    def __init__(
        self,
        settings: Placement,
        replicas: Replicas,
        levels: MemberLevels,
        is_reachable: Callable[[str], bool],
        clock: Clock,
        *,
        roster: Roster,
        board: NoticeBoard,
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._levels = levels
        self._is_reachable = is_reachable
        self._clock = clock
        self._roster = roster
        self._board = board
        self._history = NodeHistory(settings)
        self._node_observations = Observations()
        """Which nodes are unreachable, silent or unstable."""
        self._move_observations = Observations()
        """What the placer has observed about moves. It is empty unless this node leads the system group."""
        self._admitted_at = {node.id: -inf for node in roster.directory.nodes}
        """When this process learned of each node. The nodes that it knows from its start never count as new."""
        self._adopted_at: dict[int, float] = {}
        """When each current drain and requested move began, by the version of the directory that recorded it."""
        self._record_changes()
        roster.listeners.append(self._record_changes)

    async def run(self) -> None:
        """Observe the other nodes until cancelled. Every node does, so that a new leader need not start from zero."""
        while True:
            if self._roster.directory.is_stored:
                self._observe_nodes()
            self.publish(self._move_observations)
            await self._clock.sleep(OBSERVE_INTERVAL_S)

    def _observe_nodes(self) -> None:
        nodes = [node.id for node in self._roster.directory.occupants.values()]
        others = self._notices_of_others()
        in_contact = {self._roster.own.id, *others}
        observed_by_others = [notices.observations for notices in others.values()]
        self._node_observations = self._history.observe(nodes, in_contact, self._clock.now(), observed_by_others)
        self._continue_drains(others.values())

    def publish(self, move_observations: Observations) -> None:
        """Send these observations of moves, and the latest ones of nodes, with this node's next notices."""
        self._move_observations = move_observations
        observations = Observations(reserve_bytes=self._replicas.reserve.needed_bytes)
        observations.MergeFrom(self._node_observations)
        observations.MergeFrom(move_observations)

        for node in self._roster.directory.admitted:
            if node.is_drained:
                observations.directory_version = self._roster.directory.version
                observations.drain_left_ms[node.id] = max(0, node.drain_ms - self.age_ms(node.changed_in))
        self._board.observations = observations

    def age_ms(self, version: int) -> int:
        """Return how long this node has known the drain or the requested move that this directory version recorded.

        The clocks of two nodes are never compared, so a restart of this node starts the time of a move again.
        """
        now = self._clock.now()
        return round(1000 * (now - self._adopted_at.get(version, now)))

    def view(self) -> View:
        """Return the current view, with the current addresses and zones of the nodes."""
        own = self._replicas.notices()
        own.moves.extend(self._board.requested_moves)
        own.observations.CopyFrom(self._board.observations)
        live = {**self._notices_of_others(), self._roster.own.id: own}
        recent = {node for node, at in self._admitted_at.items() if self._clock.now() < at + STARTING_S}

        table = self._replicas.local.table
        descriptors = filter(None, (table.descriptor(shard.group) for shard in table.layout.shards))
        routed = {descriptor.shard.group: descriptor.replicas for descriptor in descriptors}
        return View(self._directory(), live, recent, routed=routed, observer=self._roster.own.id)

    def _directory(self) -> Directory:
        """Return the directory. Until one is stored, this has the replication factor that the first one will have."""
        directory = self._roster.directory

        # The factor is chosen only if this process has formed the cluster, so that of an upgraded one never changes.
        # A leader that restarts within moments of the formation therefore keeps a replica on every founder.
        if not directory.is_stored and self._levels.formed_with >= MINIMUM:
            # Five nodes are usually meant to survive two failures. Other numbers are meant to add capacity.
            default = 5 if len(directory.nodes) == 5 else USUAL_REPLICATION_FACTOR
            directory = replace(directory, replication_factor=self._settings.replicas or default)

        nodes = tuple(replace(node, contact=self._roster.contact(node)) for node in directory.nodes)
        return replace(directory, nodes=nodes)

    def _notices_of_others(self) -> dict[NodeId, Notices]:
        """Return the notices of the connected nodes. A broken connection shows a failure before notices expire."""
        connected = (node.id for node in self._roster.directory.admitted if self._is_reachable(node.name))
        posted = {node: self._board.of_node(node) for node in connected}
        return {node: notices for node, notices in posted.items() if notices is not None}

    def _continue_drains(self, others: Iterable[Notices]) -> None:
        """Adopt the age of each drain from the node that has known it longest, so that no restart prolongs it."""
        directory = self._roster.directory
        now = self._clock.now()
        for notices in others:
            if notices.observations.directory_version != directory.version:  # It may describe another drain.
                continue

            for node_id, left_ms in notices.observations.drain_left_ms.items():
                node = directory.node(node_id)
                if node is not None and node.is_drained:
                    began = now - (node.drain_ms - left_ms) / 1000
                    self._adopted_at[node.changed_in] = min(began, self._adopted_at[node.changed_in])

    def _record_changes(self) -> None:
        """Record when this node first knew of each node, drain and requested move."""
        directory = self._roster.directory
        now = self._clock.now()
        for node in directory.nodes:
            self._admitted_at.setdefault(node.id, now)
        versions = [node.changed_in for node in directory.admitted if node.is_drained]
        versions += [request.made_in for request in directory.requested_moves]
        self._adopted_at = {version: self._adopted_at.get(version, now) for version in versions}


def describe_moves(view: View, moves: Iterable[PlannedMove]) -> list[ShardMove]:
    """Convert planned moves to their form in the API. A shard has the same number as its group."""
    described = []
    for move in moves:
        copied, total = add_progress(map(move.group.progress, move.joining))
        described.append(
            ShardMove(
                shard=move.group.number,
                from_nodes=view.names(move.departing),
                to_nodes=view.names(move.joining),
                copied_bytes=copied,
                total_bytes=total,
                waits_for=move.waits_for,
                reason=ShardMove.Reason.Value(move.reason.name),
                running=move.is_running,
                blocked=bool(move.obstacle),
            )
        )
    return described
