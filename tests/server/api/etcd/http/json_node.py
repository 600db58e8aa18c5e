"""A single node that serves etcd's real services on a JSON port in memory."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from ostraka._util.clock import Clock
from ostraka.v1.access_pb2 import ACCESS_OFF
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.admin.rpc import Parts
from ostraka_server.api.etcd.front_end import EtcdApi
from ostraka_server.api.etcd.http.gateway import JsonGateway
from ostraka_server.api.etcd.keyspace import EtcdLimits, EtcdRpc, Keyspace
from ostraka_server.api.grpc.interceptor import RpcStats
from ostraka_server.api.http.server import HttpServer
from ostraka_server.api.http.shared_port import SharedHttpServer
from ostraka_server.base.config import Address, Config, Etcd, Limits
from ostraka_server.base.tls.identities import Check
from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from tests.rigs.node.base import MEMBERS
from tests.server.api.etcd.http.client import Client
from tests.server.services.access.guarded_node import GuardedNode

METRICS = b"etcd_server_has_leader 1.0\n"

_CONFIG = Config(
    cluster="c",
    node="n1",
    data_dir=Path("unused"),
    members=MEMBERS,
    listen_client=Address("n1", 7401),
    require_tls=False,
    listen_replica=Address("n1", 7501),
)


class JsonNode(GuardedNode):
    """Starts with access control off. The prefix is empty, so the users' grants apply to etcd's keys unchanged."""

    def __init__(
        self, clock: Clock, limits: Limits | None = None, *, prefix: bytes | None = b"", settings: Etcd | None = None
    ) -> None:
        super().__init__(clock)
        self.set_mode(ACCESS_OFF)
        self.stats = RpcStats()
        self._port_limits = limits or Limits()
        keyspace = Keyspace(
            self.gateway, node="n1", prefix=lambda: prefix, limits=EtcdLimits(), clock=clock, random=Random(1)
        )
        own = NodeRecord(1, 1, "n1")
        roster = Roster(own, Directory.of_founders([own]))
        status: Any = SimpleNamespace(
            roster=roster, groups=self.groups, header=SimpleNamespace(cluster=77), serving=lambda: None
        )
        unused: Any = None
        admin = Dispatcher(Parts(status, self.gateway, unused, unused, unused, {}, clock, lambda: None))
        config = replace(_CONFIG, etcd=settings or Etcd())
        self.api = EtcdApi(config, keyspace, status=status, board=NoticeBoard(clock), guard=self.guard, admin=admin)
        self.server = self._new_server()

    def connect(self, host: str = "127.0.0.1", **extra: object) -> Client:
        return Client(self.server, host, **extra)

    def replace_method(self, json_path: str, run: Callable[[Any, EtcdRpc], Any]) -> None:
        """Serve a method with another function on new connections."""
        self.api.methods = [replace(m, run=run) if json_path in m.json_paths else m for m in self.api.methods]
        self.server = self._new_server()

    def new_guest(self, check_client: Check | None = None) -> SharedHttpServer:
        """Return an HTTP server for a gRPC port."""
        return SharedHttpServer(self._new_gateway("listen_etcd"), self._port_limits, self.clock, None, check_client)

    def _new_server(self) -> HttpServer:
        return HttpServer(self._new_gateway("listen_etcd_http"), self._port_limits, self.clock)

    def _new_gateway(self, setting: str) -> JsonGateway:
        return JsonGateway(
            self.api, self.guard, self._port_limits, self.clock, self.stats, AsyncMock(return_value=METRICS), setting
        )
