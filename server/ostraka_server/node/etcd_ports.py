"""The ports of etcd's API. This module is imported only if one of them is configured."""

from __future__ import annotations

from ostraka_server.api.capacity import ConnectionQuota
from ostraka_server.api.etcd.front_end import EtcdApi
from ostraka_server.api.etcd.grpc_port import etcd_server
from ostraka_server.api.etcd.http.gateway import JsonGateway
from ostraka_server.api.etcd.keyspace import EtcdLimits, Keyspace
from ostraka_server.api.etcd.members import EtcdAddresses
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.interceptor import RpcStats
from ostraka_server.api.grpc.server import Server, listen
from ostraka_server.api.http.server import HttpServer
from ostraka_server.config import Address
from ostraka_server.node.node import Node
from ostraka_server.tls.certificates import Certificates

STOP_GRACE_S = 0.1
"""The time for sending the last responses. An open watch stream delays the shutdown by this much."""


def etcd_api(node: Node) -> EtcdApi:
    """Construct the services of etcd's API for a node that has not started yet. This opens no port."""
    config = node.config
    # Only `limits.request_bytes_max` guarantees that a request fits into the proposal window and a log segment.
    request_bytes_max = min(config.etcd.request_bytes_max, config.limits.request_bytes_max)
    limits = EtcdLimits(
        config.limits.txn_operations_max,
        request_bytes_max,
        config.etcd.response_bytes_max,
        config.limits.memory_bytes,
        config.limits.watches_max,
    )
    keyspace = Keyspace(
        node.gateway,
        node=config.node,
        prefix=lambda: node.etcd_prefix,
        has_caught_up=lambda: node.etcd_setting.is_current(node.gateway.layout, node.board),
        limits=limits,
        clock=node.surroundings.clock,
        random=node.surroundings.random,
    )
    api = EtcdApi(config, keyspace, status=node.status, board=node.board, guard=node.guard, admin=node.admin)
    api.members.own = EtcdAddresses(config.advertise_etcd, config.advertise_etcd_http)
    node.handshake.contributors.append(api.members.add_to)
    return api


class EtcdPorts:
    """Opens and closes the ports `listen_etcd` and `listen_etcd_http`."""

    def __init__(
        self, node: Node, health: Health, stats: RpcStats, certificates: Certificates | None, files: ConnectionQuota
    ) -> None:
        self.api = etcd_api(node)
        self._node = node
        self._health = health
        self._stats = stats
        self._certificates = certificates
        self._files = files
        self.grpc: Server | None = None
        self._http: HttpServer | None = None

    async def open(self) -> dict[str, Address]:
        """Start listening, and return the bound address of each port by its name. Raises PortTaken."""
        config, bound = self._node.config, dict[str, Address]()
        if config.listen_etcd is not None:
            self.grpc = etcd_server(
                config, self.api, self._health, self._stats, self._node.guard, self._certificates, self._files
            )
            bound["etcd"] = listen(self.grpc, config.listen_etcd, "listen_etcd", self._certificates)
            await self.grpc.start()
        if config.listen_etcd_http is not None:
            clock, certificates = self._node.surroundings.clock, self._certificates
            gateway = JsonGateway(self.api, self._node.guard, config.limits, clock, self._stats)
            http = self._http = HttpServer(gateway, config.limits, clock, self._files)
            monitor = self._node.status.monitor
            monitor.watch_limit("connections_max", "HTTP connections", lambda: http.quota.rejected)
            contexts = None if certificates is None else certificates.for_clients()
            bound["etcd_http"] = await self._http.listen(config.listen_etcd_http, contexts)
        self.api.members.own = EtcdAddresses(
            _advertised(config.advertise_etcd, bound.get("etcd")),
            _advertised(config.advertise_etcd_http, bound.get("etcd_http")),
        )
        return bound

    async def close(self) -> None:
        """Stop listening, and end all streams. This is safe to call after `open` has failed."""
        if self.grpc is not None:
            await self.grpc.stop(grace=STOP_GRACE_S)
        if self._http is not None:
            await self._http.close(STOP_GRACE_S)


def _advertised(configured: Address | None, bound: Address | None) -> Address | None:
    """Return the address to advertise, in which port 0 stands for the port that was bound."""
    if configured is None or bound is None:
        return None
    return Address(configured.host, configured.port or bound.port)
