"""An in-memory node with metrics and without sockets. The test drives its iterations and its clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar, cast

from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from ostraka.clock import SystemWallClock
from ostraka.v1.access_pb2 import Token, User
from ostraka.v1.cluster_pb2 import CallSample
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.access.audit import AuditLog
from ostraka_server.access.policy import Policy
from ostraka_server.api.grpc.interceptor import MethodStats
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.cluster.control_plane import ControlPlane
from ostraka_server.config import Address, Config, Limits, Member
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.storage import open_log
from ostraka_server.disk.store import MemoryFactory
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SHARDS
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.metrics.registry import Metrics
from ostraka_server.node import metric_definitions
from ostraka_server.paxos.formation import Announcement, Identity, Stage
from ostraka_server.peers.admission.handshake import Handshake
from ostraka_server.peers.clock_offsets import ClockOffsets
from ostraka_server.peers.connection import Handler
from ostraka_server.peers.connections import Peers
from ostraka_server.peers.links import Links
from ostraka_server.status.node_status import NodeStatus
from ostraka_server.status.reporter import Reporter
from ostraka_server.status.serving import Serving
from ostraka_server.tls.certificates import Certificates
from ostraka_server.wire.replica_pb2 import Report
from tests.api.cluster import ManualClock, Wire
from tests.api.loads import SteadyLoad
from tests.disk.log.memory import MemoryDirectory
from tests.rigs.node.base import connect
from tests.rosters import roster_of
from tests.shard.script import StoppedWall

T = TypeVar("T")
SYNC_S = 0.003
FREE = 5 << 30
IDENTITY = Identity("n1", tuple((group, 10 * group + 1) for group in SHARDS))
FORMED = Announcement(IDENTITY, Stage.STARTED, (IDENTITY,))
CONFIG = Config(
    cluster="metrics",
    node="n1",
    data_dir=Path("/nowhere"),
    members=(Member("n1", Address("h", 1), Address("h", 2)),),
    listen_replica=Address("h", 1),
    listen_client=Address("h", 2),
    listen_http=Address("h", 3),
)

NEEDED = CONFIG.limits.disk_reserve_bytes + CONFIG.log.segment_bytes


class InlineRunner:
    """A runner without a thread. Each piece of work advances the clock by `SYNC_S`."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock

    async def run(self, work: Callable[[], T]) -> T:
        result = work()
        self._clock.advance(SYNC_S)
        return result

    def close(self) -> None: ...


class FormedRecord:
    """A `storage.Record` of a cluster that has finished forming."""

    announcement = FORMED

    def record(self, announcement: Announcement) -> None:
        raise AssertionError("the announcement must not change after the cluster has formed")

    def close(self) -> None: ...


class InMemory:
    """An in-memory `storage.Storage`."""

    path = CONFIG.data_dir

    def __init__(self, clock: ManualClock, image: bytes | None) -> None:
        self._clock = clock
        self._log = MemoryDirectory()
        self._image = image

    def record(self, cluster: str, node: str, groups: Sequence[int], random: Random) -> FormedRecord:
        return FormedRecord()

    def seen_logs(self) -> dict[str, int]:
        return {}

    def save_seen_logs(self, seen: Mapping[str, int]) -> None: ...

    def known_peers(self) -> str:
        return ""

    def save_known_peers(self, text: str) -> None: ...

    def free_bytes(self) -> int:
        return FREE

    def log(self) -> MemoryDirectory:
        return self._log

    def store(self, group: int) -> MemoryFactory:
        return MemoryFactory(self._image)

    def runner(self, name: str) -> InlineRunner:
        return InlineRunner(self._clock)


class StubHandler:
    """The part of a peer handler that is needed to send messages."""

    def takes_part(self, node: str) -> bool:
        return True

    def sequence(self, node: str) -> int:
        return 0


def _nothing(_: object) -> None: ...


class ValidCertificates:
    """Fake certificates that have not expired."""

    def expiry(self) -> float:
        return 2e9

    def start(self) -> float:
        return 1e9


class MeteredNode:
    """A single-node cluster, assembled as in `node` but without sockets, and driven by the test."""

    def __init__(self, image: bytes | None = None) -> None:
        """Create the node. `image` is the initial content of its stores."""
        clock = self.clock = ManualClock()
        self.gateway = Gateway(node="n1", limits=Limits(), clock=clock)
        self.exchange = ExchangeService(self.gateway, Limits(), clock, Random(1), SteadyLoad())
        self.peers = Peers(cast(Handler, StubHandler()), self.gateway.serve, {"n2": [Address("h", 4)]}, clock)
        storage = InMemory(clock, image)
        handshake = Handshake(
            CONFIG,
            storage,
            clock,
            Random(1),
            on_refused=_nothing,
            on_waiting=_nothing,
            say_hello=lambda: None,
            hears=self.peers.hears,
        )
        self._links, self._levels = Links("n1", (), 1, self.peers, clock), handshake.levels
        self.serving: Serving | None = None
        self.samples: list[CallSample] = []
        self.roster, self.board = roster_of(CONFIG, FORMED), NoticeBoard(clock)
        user = User(name="shop", tokens=[Token(expires_unix_ms=each) for each in (0, 1, 2**43, 2**44)])
        self.access: Any = SimpleNamespace(policy=Policy(users={"shop": user}), rejection=None, listeners=[])
        self.audit = AuditLog(clock)
        self.status = NodeStatus(
            CONFIG,
            self.peers,
            self._links,
            handshake,
            self.samples,
            clock,
            lambda: self.serving,
            roster=self.roster,
            access=self.access,
        )
        self.rpcs = MethodStats("unary")
        self.metrics = Metrics()
        self._define_metrics()
        open_log(CONFIG, cluster_id(FORMED.members), storage, must_exist=False).close()
        self.replicas = Replicas(
            CONFIG,
            FORMED,
            self.gateway,
            self.peers,
            roster=self.roster,
            board=self.board,
            storage=storage,
            clock=clock,
            wall=StoppedWall(),
            random=Random(1),
        )
        asyncio.run(self.replicas.open())
        self.reserve = self.replicas.reserve
        self.group = self.replicas.groups[1]

    def _define_metrics(self) -> None:
        metric_definitions.show_node(
            self.metrics,
            node=self.status,
            gateway=self.gateway,
            exchange=self.exchange,
            peers=self.peers,
            methods={"/ostraka.v1.KV/Get": self.rpcs},
        )
        metric_definitions.show_access(self.metrics, self.access, self.audit, SystemWallClock())
        metric_definitions.show_certificates(self.metrics, cast(Certificates, ValidCertificates()))

    def serve(self) -> None:
        """Start serving, and wait until the node has elected itself leader."""
        self.serving = Serving(
            self.replicas,
            connect(self.gateway, self.replicas.local, self.clock),
            ControlPlane(
                CONFIG,
                self.replicas,
                self.peers,
                self._levels,
                Wire(),
                self.clock,
                client_ports=Wire(),
                roster=self.roster,
                board=self.board,
            ),
            Reporter(
                self.peers,
                self._links,
                self.replicas.digest_checks,
                self.clock,
                notices=self.replicas.notices,
                roster=self.roster,
                board=self.board,
            ),
        )
        metric_definitions.show_serving(self.metrics, self.serving)
        clocks = ClockOffsets(CONFIG.node, self.clock, SimpleNamespace(unix_ms=lambda: 1000))
        clocks.receive(SimpleNamespace(name="n2"), Report(sent_unix_ms=3000))
        metric_definitions.show_clocks(self.metrics, clocks)
        self.clock.advance(2.0)
        self.iterate()
        assert all(group.replica.serving for group in self.replicas.groups.values())

    def iterate(self) -> None:
        async def main() -> None:
            for _ in range(8):
                await self.replicas.driver.iterate()

        asyncio.run(main())

    def call(self, *commands: Command) -> list[Reply]:
        replies: list[Reply] = []
        for command in commands:
            self.gateway.submit(command.SerializeToString(), 1000, replies.append)
        self.iterate()
        assert len(replies) == len(commands)
        return replies

    def families(self) -> dict[str, Metric]:
        text = self.metrics.exposition().decode()
        return {family.name: family for family in text_string_to_metric_families(text)}

    def value(self, name: str, **labels: str) -> float:
        samples = (sample for family in self.families().values() for sample in family.samples)
        (value,) = (sample.value for sample in samples if (sample.name, sample.labels) == (name, labels))
        return value

    def group_values(self, prefix: str, *names: str) -> Mapping[str, float]:
        """Return the values of the given metrics for the data group."""
        return {name: self.value(prefix + name, group="1") for name in names}
