"""A node of the in-memory cluster with its real Cluster service, status and `Admin`. Other parts are fakes."""

from collections.abc import Collection
from dataclasses import replace
from types import SimpleNamespace as Fake
from typing import Any

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.admin.rpc import Parts
from ostraka_server.base.config import Address, Member
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.divergence import DigestCheck
from ostraka_server.replica.shard.group import Group
from ostraka_server.rules.paxos.formation import Announcement, FormationStage, Identity
from ostraka_server.services.cluster.admin import Admin
from ostraka_server.services.cluster.forwarder import Forwarder
from ostraka_server.services.status.node_status import NodeStatus
from tests.rigs.node.base import CONFIG, roster_of
from tests.rigs.node.stepped import Cluster
from tests.rigs.transport.recording import Wire


class FakeUpgrade:
    """An `Upgrade` whose state the test sets."""

    def __init__(self) -> None:
        self.goal = 5
        self.obstacles: list[str] = []
        self.finishes = True
        self.deadlines: list[float] = []

    def waits_for(self, group: Group) -> list[str]:
        return [f"somebody, for group {group.id}"]

    def obstacles_without(self, without: Collection[str]) -> list[str]:
        return [each for each in self.obstacles if each.split()[0] not in without]

    async def finish(self, deadline: float, without: Collection[str]) -> bool:
        self.deadlines.append(deadline)
        return self.finishes


class FakeSplitter:
    """A `Splitter` that records its requests and returns `result`, or raises it if it is an error."""

    def __init__(self) -> None:
        self.requests: list[tuple[int, bytes | None, float]] = []
        self.result: Reply | bytes = b"m"

    async def split(self, group: int, at: bytes | None, deadline: float) -> bytes:
        self.requests.append((group, at, deadline))
        if isinstance(self.result, Reply):
            raise RequestFailed(self.result)
        return self.result

    def waits_for(self, group: int) -> str:
        return ""


class ClusterNode:
    """The node `name` of `cluster`. Requests to other nodes are recorded in `wire`."""

    def __init__(self, cluster: Cluster, name: str, *, is_formed: bool = True) -> None:
        self.clock, self.groups = cluster.clock, cluster.nodes[name]
        self.gateway = cluster.open_gateway(name) if is_formed else cluster.gateway(name)
        self.wire = Wire()
        self.upgrade: Any = FakeUpgrade()
        self.splitter: Any = FakeSplitter()
        members = tuple(Member(node, Address(node, 7501), Address(node, 7401)) for node in cluster.nodes)
        config = replace(
            CONFIG,
            node=name,
            members=members,
            advertise_replica=Address(name, 7501),
            advertise_client=Address(name, 7401),
        )
        peers: Any = Fake(is_reachable=lambda node: not {node, name} & cluster.cut_off, unsent_bytes={})
        links: Any = Fake(problems=list, report=lambda: Fake(peers=()))
        handshake: Any = Fake(known={}, announcement=Fake(members=[Identity(name, ((0, 1),))]))
        founders = {
            node: Identity(node, tuple((number, group.replica.id) for number, group in groups.items()))
            for node, groups in cluster.nodes.items()
        }
        self.roster = roster_of(config, Announcement(founders[name], FormationStage.STARTED, tuple(founders.values())))
        serving = self._serving() if is_formed else None
        self.access: Any = Fake(rejection=None, awaits_restore=False)
        self.status = NodeStatus(
            config,
            peers,
            links,
            handshake,
            (),
            self.clock,
            lambda: serving,
            roster=self.roster,
            access=self.access,
            round_trip=lambda node: None,
        )
        unused: Any = None
        self.admin = Dispatcher(
            Parts(self.status, self.gateway, unused, self.access, unused, {}, self.clock, lambda: None)
        )

    def _serving(self) -> Any:
        assert self.gateway.backend is not None
        local = self.local = self.gateway.backend.shards.local
        balancer: Any = Fake(
            declines_shards=False,
            record_manual_unload=lambda: None,
            announce_manual_transfer=lambda group, node: None,
            withdraw_manual_transfer=lambda group: None,
        )
        unused: Any = None
        admin = Admin(
            local,
            self.splitter,
            balancer,
            self.upgrade,
            unused,
            roster=self.roster,
            view=unused,
            clock=self.clock,
        )
        hosted = Fake(flusher=Fake(store=Fake(rows=0)), store_bytes=0, load=Fake(writes_per_s=0, reads_per_s=0))
        hosted.history_bytes = 0
        hosted.splits = Fake(prepared_child=None)
        hosted.group = Fake(applier=Fake(is_store_frozen=False))
        hosted.reclaimer = Fake(has_foreign_keys=False)
        checks = {number: DigestCheck(group) for number, group in self.groups.items()}
        return Fake(
            replicas=Fake(
                disk=Fake(is_stalled=False),
                groups=self.groups,
                local=local,
                hosted=dict.fromkeys(checks, hosted),
                digest_checks=checks,
                splits=Fake(planned=list),
            ),
            transactions=Fake(unfinished=lambda limit: []),
            control=Fake(
                admin=admin,
                forwarder=Forwarder(local, self.roster, self.wire, self.clock),
                balancer=balancer,
                splitter=self.splitter,
                upgrade=self.upgrade,
            ),
        )
