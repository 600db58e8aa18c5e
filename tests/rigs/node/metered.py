"""A hosted node with its status and metrics. The test drives its iterations and its clock."""

import asyncio
from collections.abc import Mapping
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from ostraka._util.clock import SystemWallClock
from ostraka.v1.access_pb2 import Token, User
from ostraka.v1.cluster_pb2 import CallSample
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.api.grpc.interceptor import MethodStats
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.base.config import Address, Limits
from ostraka_server.base.metrics.registry import Metrics
from ostraka_server.base.tls.certificates import Certificates
from ostraka_server.node import metric_definitions
from ostraka_server.replica.calls.unsent import UnsentResponses
from ostraka_server.routing.peers.admission.handshake import Handshake
from ostraka_server.routing.peers.clock_offsets import ClockOffsets
from ostraka_server.routing.peers.connection import Handler
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.routing.peers.links import Links
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.cluster.control_plane import ControlPlane
from ostraka_server.services.quotas.keeper import QuotaKeeper
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.services.status.reporter import Reporter
from ostraka_server.services.status.serving import Serving
from ostraka_server.wire.replica_pb2 import Report
from tests.rigs.clocks import ManualClock
from tests.rigs.node.base import CONFIG, executor_for
from tests.rigs.node.disk import Disk
from tests.rigs.node.hosted import HostedNode
from tests.rigs.transport.recording import Wire
from tests.server.api.loads import SteadyLoad
from tests.server.base.metrics.rendering import rendered

SYNC_S = 0.003
"""How far each job of the disk advances the clock."""

NEEDED = CONFIG.limits.disk_reserve_bytes + CONFIG.log.segment_bytes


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


class MeteredNode(HostedNode):
    """A single-node cluster, assembled as in `node` but without sockets, and driven by the test."""

    def __init__(self, image: bytes | None = None) -> None:
        """Create the node. `image` is the initial content of its stores."""
        clock = ManualClock()
        super().__init__(clock, Disk(image, lambda: clock.advance(SYNC_S)), config=CONFIG)
        self.exchange = ExchangeService(self.gateway, Limits(), clock, Random(1), SteadyLoad())
        self.peers = Peers(cast(Handler, StubHandler()), self.gateway.serve, {"n2": [Address("h", 4)]}, clock)
        handshake = Handshake(
            CONFIG,
            self.disk,
            clock,
            Random(1),
            on_fatal_error=_nothing,
            on_waiting=_nothing,
            say_hello=lambda: None,
            hears=self.peers.hears,
        )
        self._links = Links("n1", (), 1, self.peers, clock)
        self._levels = handshake.levels

        self.serving: Serving | None = None
        self.samples: list[CallSample] = []
        self.create_log()
        self.create_replicas()

        # One token never expires, one has expired, and two expire in the distant future.
        user = User(name="shop", tokens=[Token(expires_unix_ms=unix_ms) for unix_ms in (0, 1, 2**43, 2**44)])
        self.access: Any = SimpleNamespace(
            policy=Policy(users={"shop": user}), rejection=None, awaits_restore=False, listeners=[]
        )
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
            round_trip=lambda node: None,
        )
        self.rpcs = MethodStats("unary")
        self.metrics = Metrics()
        self._define_metrics()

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
        metric_definitions.show_unsent(self.metrics, UnsentResponses(1, self.clock))
        metric_definitions.show_certificates(self.metrics, cast(Certificates, ValidCertificates()))

    def serve(self) -> None:
        """Start serving, and wait until the node has elected itself leader."""
        control = ControlPlane(
            CONFIG,
            self.replicas,
            self.peers,
            self._levels,
            Wire(),
            self.clock,
            client_ports=Wire(),
            roster=self.roster,
            board=self.board,
        )
        executor = executor_for(self.replicas.local, self.replicas.disk.shortage)
        self.serving = Serving(
            self.replicas,
            self.open_gateway(self.replicas.local, executor),
            control,
            Reporter(
                self.peers,
                self._links,
                self.replicas.digest_checks,
                self.clock,
                notices=self.replicas.notices,
                roster=self.roster,
                board=self.board,
            ),
            QuotaKeeper(self.replicas.local, executor, self.roster, self.clock, Random(0)),
        )
        metric_definitions.show_serving(self.metrics, self.serving)

        # The wall clock of n2 is 2 s ahead.
        clocks = ClockOffsets(CONFIG.node, self.clock, SimpleNamespace(unix_ms=lambda: 1000))
        clocks.receive(SimpleNamespace(name="n2"), Report(sent_unix_ms=3000))
        metric_definitions.show_clocks(self.metrics, clocks)

        self.clock.advance(2.0)  # The election timeout expires.
        self.iterate()
        assert all(group.replica.serving for group in self.replicas.groups.values())

    def iterate(self) -> None:
        """Run enough iterations of the driver to complete an election or a command."""

        async def main() -> None:
            for _ in range(8):
                await self.replicas.driver.iterate()

        asyncio.run(main())

    def execute(self, *commands: Command) -> list[Reply]:
        """Submit the commands together, and return their replies."""
        submitted = [self.submit(command, 1000) for command in commands]
        self.iterate()
        return [reply for (reply,) in submitted]

    def families(self) -> dict[str, Metric]:
        text = rendered(self.metrics)
        return {family.name: family for family in text_string_to_metric_families(text)}

    def value(self, name: str, **labels: str) -> float:
        samples = (sample for family in self.families().values() for sample in family.samples)
        (value,) = (sample.value for sample in samples if (sample.name, sample.labels) == (name, labels))
        return value

    def group_values(self, prefix: str, *names: str) -> Mapping[str, float]:
        """Return the values of the given metrics for the data group."""
        return {name: self.value(prefix + name, group="1") for name in names}
