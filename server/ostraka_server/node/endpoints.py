"""The ports of a real node: gRPC for clients, TCP for replicas, and HTTP for monitoring."""

from __future__ import annotations

import logging
from functools import partial

from ostraka_server.api import PortTaken
from ostraka_server.api.grpc.channelz import channelz_server
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.interceptor import RpcStats
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.api.grpc.services import add_services, service_names
from ostraka_server.api.http.pages import pages
from ostraka_server.api.http.server import HttpServer
from ostraka_server.api.http.status_page import status_page
from ostraka_server.logging_setup import fields
from ostraka_server.metrics.registry import Metrics
from ostraka_server.node import metric_definitions
from ostraka_server.node.node import Node
from ostraka_server.status.node_load import OrcaLoad
from ostraka_server.status.overview import Overview
from ostraka_server.status.serving import Serving
from ostraka_server.tls.certificates import Certificates

log = logging.getLogger("ostraka.node")


class MachinePorts:
    """Implements `node.Ports` with real sockets. To serve another protocol, add its server here."""

    def __init__(self, node: Node, certificates: Certificates | None = None) -> None:
        """Without `certificates`, no port uses TLS."""
        clock = node.surroundings.clock
        self._node = node
        self._health = Health(service_names(node.services), node.status.is_healthy)
        rpcs = RpcStats()
        load = OrcaLoad(node.load, clock, rpcs.unary_rpcs)
        add = partial(
            add_services,
            front_end=node.services,
            health=self._health,
            load=LoadService(load, clock),
            reflection=node.config.reflection,
        )
        self._servers = [new_server(node.config.limits, add, rpcs, load)]
        self._metrics = Metrics()
        metric_definitions.show_node(
            self._metrics,
            node=node.status,
            gateway=node.gateway,
            exchange=node.services.exchange,
            forwarder=node.forwarder,
            peers=node.peers,
            methods=rpcs,
        )
        self._certificates = certificates
        if certificates is not None:
            metric_definitions.show_certificates(self._metrics, certificates)
        self._overview = Overview(node.status, node.surroundings.clients, clock)
        handlers = pages(node.gateway, self._metrics.exposition, node.links.problems)
        if node.config.status_page:
            handlers |= status_page(self._overview.document)
        self._http = HttpServer(handlers, clock, certificates.http if certificates else None)

    async def open(self) -> None:
        config, (main,) = self._node.config, self._servers
        client = listen(main, config.listen_client, certificates=self._certificates)
        try:
            replica = await self._node.peers.listen(config.listen_replica)
        except OSError as error:
            raise PortTaken(
                f"cannot listen for replicas on {config.listen_replica} ({error.strerror}): stop what uses it, or set "
                f"listen_replica"
            ) from error
        http = await self._http.listen(config.listen_http)
        channelz = None
        if config.listen_channelz is not None:
            server, channelz = channelz_server(config.limits, config.listen_channelz, reflection=config.reflection)
            self._servers.append(server)
        for server in self._servers:
            await server.start()
        addresses = {"client": client, "replica": replica, "http": http, "channelz": channelz}
        log.info("listening", extra=fields(**{port: str(bound) for port, bound in addresses.items() if bound}))

    def serve(self, serving: Serving) -> None:
        metric_definitions.show_serving(self._metrics, serving)
        serving.replicas.driver.follow(self._health.serve)
        serving.reporter.listeners.append(self._health.refresh)

    def retire(self) -> None:
        self._health.retire()

    async def close(self) -> None:
        for server in self._servers:
            await server.stop(grace=1.0)
        self._http.close()
        await self._overview.close()
