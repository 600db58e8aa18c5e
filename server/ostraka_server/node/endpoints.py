"""What a node listens on, and what else of this machine it is put into: gRPC, TCP, HTTP, files, the clock."""

from __future__ import annotations

import logging
from functools import partial

from ostraka.background import Background
from ostraka.clock import BootClock, cpu_seconds
from ostraka_server.api.grpc import server as rpc_server
from ostraka_server.api.grpc.channelz import channelz_server
from ostraka_server.api.grpc.counting import RpcCounter
from ostraka_server.api.grpc.health import Health
from ostraka_server.api.grpc.orca import LoadService
from ostraka_server.api.grpc.services import SERVICES, add_services
from ostraka_server.api.http.pages import pages
from ostraka_server.api.http.server import HttpServer
from ostraka_server.api.http.status_page import status_page
from ostraka_server.logging_setup import fields
from ostraka_server.metrics.registry import Metrics
from ostraka_server.node import metric_definitions
from ostraka_server.node.node import Node
from ostraka_server.node.replicas import Replicas
from ostraka_server.status.call_samples import CallSamples
from ostraka_server.status.node_load import OrcaLoad
from ostraka_server.status.overview import Overview
from ostraka_server.tls.certificates import Certificates

log = logging.getLogger("ostraka.node")


class MachinePorts:
    """See `node.Ports`: for clients, for replicas, and for people and Prometheus."""

    def __init__(self, node: Node, certificates: Certificates | None = None) -> None:
        """Without certificates all ports speak plain text."""
        clock = BootClock()
        self._node = node
        self._health = Health(SERVICES, node.status.is_healthy)
        node.reporter.listeners.append(self._health.refresh)
        load = OrcaLoad(node.load, clock, lambda: self._rpcs.unary_rpcs())
        self._rpcs: RpcCounter = RpcCounter(clock, load)
        services = node.services
        add = partial(
            add_services,
            kv=services.kv,
            lease=services.lease,
            lock=services.lock,
            session=services.session,
            exchange=services.exchange,
            cluster=services.cluster,
            health=self._health,
            load=LoadService(load, clock),
            reflection=node.config.reflection,
        )
        self._servers = [rpc_server.new_server(node.config.limits, add, self._rpcs.wrap)]
        """For clients, and beside it, where it is asked for, channelz."""
        self._metrics = Metrics()
        metric_definitions.show_edges(
            self._metrics,
            node=node.status,
            gateway=node.gateway,
            exchange=node.services.exchange,
            forwarder=node.forwarder,
            peers=node.peers,
            methods=self._rpcs.methods,
        )
        self._certificates = certificates
        if certificates is not None:
            metric_definitions.show_certificates(self._metrics, certificates)
        self._samples = node.status.samples = CallSamples(node.gateway.tally, clock, cpu_seconds)
        self._background = Background()
        self._overview = Overview(
            node.status,
            partial(node.services.cluster.status, with_samples=True),
            node.gateway,
            node.transport,
            clock,
        )
        shown = pages(node.gateway, self._metrics.exposition, node.links.problems)
        if node.config.status_page:
            shown |= status_page(self._overview.document)
        self._http = HttpServer(shown, clock, certificates.http if certificates else None)

    async def open(self) -> None:
        config, (main,) = self._node.config, self._servers
        client = rpc_server.listen(main, config.listen_client, certificates=self._certificates)
        try:
            replica = await self._node.peers.listen(config.listen_replica)
        except OSError as error:
            raise rpc_server.PortTaken(
                f"cannot listen for replicas on {config.listen_replica} ({error.strerror}): stop what uses it, or set "
                f"listen_replica"
            ) from error
        http = await self._http.listen(config.listen_http)
        channelz = None
        if config.listen_channelz is not None:
            beside, channelz = channelz_server(config.limits, config.listen_channelz, reflection=config.reflection)
            self._servers.append(beside)
        self._background.start(self._samples.run())
        for server in self._servers:
            await server.start()
        addresses = {"client": client, "replica": replica, "http": http, "channelz": channelz}
        log.info("listening", extra=fields(**{port: str(taken) for port, taken in addresses.items() if taken}))

    def serve(self, replicas: Replicas) -> None:
        metric_definitions.show_replicas(self._metrics, replicas)
        replicas.driver.follow(self._health.serve)

    def retire(self) -> None:
        self._health.retire()

    async def close(self) -> None:
        for server in self._servers:
            await server.stop(grace=1.0)
        self._http.close()
        await self._overview.close()
        await self._background.cancel()
