"""Constructs a node's part of the control plane, and lists its background tasks."""

from collections.abc import Callable
from functools import partial

from ostraka._transport import Transport
from ostraka._transport.identity import OneCluster
from ostraka._util.clock import Clock
from ostraka_server.base.config import Config
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.routing.peers.admission.member_levels import MemberLevels
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.cluster.admin import Admin
from ostraka_server.services.cluster.directory_store import DirectoryStore
from ostraka_server.services.cluster.etcd import EtcdAlarms
from ostraka_server.services.cluster.etcd_addresses import EtcdAddressStore
from ostraka_server.services.cluster.forwarder import Forwarder
from ostraka_server.services.cluster.layout_publisher import LayoutPublisher
from ostraka_server.services.cluster.leader_balancer import LeaderBalancer
from ostraka_server.services.cluster.leader_tasks import Task, run_while_leading
from ostraka_server.services.cluster.node_changes import NodeChanges
from ostraka_server.services.cluster.placer import Placer
from ostraka_server.services.cluster.splitter import Splitter
from ostraka_server.services.cluster.survey import Survey
from ostraka_server.services.cluster.upgrade import Upgrade
from ostraka_server.services.hosting.replicas import Replicas


class ControlPlane:
    """The components that change the nodes, the shard layout, the leaders and the feature level of the cluster."""

    def __init__(
        self,
        config: Config,
        replicas: Replicas,
        peers: Peers,
        levels: MemberLevels,
        clients: Transport,
        clock: Clock,
        *,
        client_ports: Transport,
        roster: Roster,
        board: NoticeBoard,
        etcd_prefix: Callable[[], bytes | None] = lambda: None,
    ) -> None:
        """Create the components.

        `clients` carries RPCs to the other nodes. `client_ports` connects to their client ports, to check new nodes.
        """
        system = replicas.groups[SYSTEM_GROUP]
        table = replicas.local.table
        survey = Survey(config.placement, replicas, levels, peers.is_reachable, clock, roster=roster, board=board)
        self.view = survey.view
        """Returns this node's current view of all nodes and groups."""
        self.store = DirectoryStore(system, roster, clock)
        publisher = LayoutPublisher(system, table, clock)

        self.upgrade = Upgrade(config, replicas.groups, levels, peers, clock, roster=roster, board=board)
        replicas.driver.for_each_group(self.upgrade.follow)

        self.splitter = Splitter(
            config,
            replicas.hosted,
            table,
            replicas.splits,
            publisher.next_number,
            clock,
            etcd_prefix=etcd_prefix,
            reported_sizes=lambda: {number: group.size_bytes for number, group in self.view().groups.items()},
            can_flush=replicas.can_flush,
        )

        own_nodes = OneCluster(clients, replicas.cluster)
        election_timeout_s = config.paxos.election_timeout_ms / 1000
        stable_after_s = config.placement.stable_after_ms / 1000
        self.balancer = LeaderBalancer(replicas, own_nodes, roster, board, clock, election_timeout_s, stable_after_s)

        changes = NodeChanges(self.store, roster, self.view, client_ports, clock)
        self.admin = Admin(
            replicas.local,
            self.splitter,
            self.balancer,
            self.upgrade,
            changes,
            roster=roster,
            view=self.view,
            clock=clock,
        )
        self.forwarder = Forwarder(replicas.local, roster, clients, clock)
        self.alarms = EtcdAlarms(system, clock)
        self.etcd_addresses = EtcdAddressStore(system, roster, peers.hears, clock)

        placer = Placer(config.placement, self.store, roster, board, survey, clock)
        leader_tasks: list[Task] = [publisher.run, placer.run, self.etcd_addresses.run]
        if config.placement.admit == "auto":
            leader_tasks.append(changes.admit_automatically)
        self._survey = survey
        self._lead = partial(run_while_leading, system, leader_tasks)

    @property
    def tasks(self) -> list[Task]:
        """The node runs these for as long as it serves. An exception in any of them stops the node."""
        return [self.store.run, self._survey.run, self.upgrade.run, self.splitter.run, self.balancer.run, self._lead]
