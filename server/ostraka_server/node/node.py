"""A node: the composition root. What is formed, what serves, and in which order it stops.

Time, chance, disk and network come in as `Surroundings`: the real ones stand in `endpoints.py`, with what listens; the
simulator has its own, and runs everything from here down as it is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import NamedTuple, Protocol

from ostraka.transport.identity import OneCluster
from ostraka_server.api.v1.cluster_service import ClusterService
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.api.v1.kv_service import KvService
from ostraka_server.api.v1.lease_service import LeaseService
from ostraka_server.api.v1.lock_service import LockService
from ostraka_server.api.v1.session_service import SessionService
from ostraka_server.cluster.leader_balancer import Spreader
from ostraka_server.cluster.splitter import Splitter
from ostraka_server.cluster.upgrade import Upgrade
from ostraka_server.config import Config
from ostraka_server.gateway.forwarder import Forwarder
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.logging_setup import fields
from ostraka_server.node.replicas import Replicas
from ostraka_server.node.surroundings import Surroundings
from ostraka_server.peers.connections import Peers
from ostraka_server.peers.handshake import Handshake
from ostraka_server.peers.links import Links
from ostraka_server.status.node_load import Load
from ostraka_server.status.node_status import NodeStatus
from ostraka_server.status.reporter import Reporter

AWAITED_FIRST_S, AWAITED_AGAIN_S = 2.0, 30.0
"""When a node that is not ready says whom it waits for."""

log = logging.getLogger("ostraka.node")


class Services(NamedTuple):
    """What clients call."""

    kv: KvService
    lease: LeaseService
    lock: LockService
    session: SessionService
    exchange: ExchangeService
    cluster: ClusterService


class Ports(Protocol):
    """Where others reach the node."""

    async def open(self) -> None:
        """Listen. Raises PortTaken."""

    def serve(self, replicas: Replicas) -> None:
        """The groups are there."""

    def retire(self) -> None:
        """The node takes nothing new from now on."""

    async def close(self) -> None:
        """Listen no more; what is under way ends. Harmless where `open` failed."""


class Node:
    """Runs once: `run` until `stop` or until the node must not go on."""

    def __init__(self, config: Config, surroundings: Surroundings) -> None:
        """Raises DirectoryRefused."""
        clock, clients = surroundings.clock, surroundings.clients
        others = {m.node: m for m in config.members if m.node != config.node}
        self.config = config
        self.transport = OneCluster(clients)
        """The transport to the client ports of the other nodes. It rejects responses from another cluster."""
        self._surroundings = surroundings
        self._stop = asyncio.Event()
        self._failed = asyncio.Event()
        self._failure: BaseException | None = None
        addresses = {member.node: str(member.client_address) for member in config.members}
        self.forwarder = Forwarder(clients, addresses, clock)
        self.gateway = Gateway(node=config.node, limits=config.limits, forwarder=self.forwarder, clock=clock)
        self.handshake = Handshake(
            config,
            surroundings.storage,
            clock,
            surroundings.random,
            on_refused=self._fail,
            on_waiting=self.gateway.waits_for,
            say_hello=lambda: self.peers.say_hello(),
        )
        replica_addresses = {node: member.replica_address for node, member in others.items()}
        self.peers = Peers(self.handshake, replica_addresses, clock, surroundings.sockets)
        self.links = Links(config.node, others, surroundings.wall.unix_ms(), self.peers, clock)
        self.reporter = Reporter(self.peers, self.links, clock)
        self.status = NodeStatus(config, self.peers, self.links, self.handshake, clock)
        self.transport.cluster = self.status.cluster
        self.splitter = Splitter(config, clock)
        self.spreader = Spreader(self.transport, addresses, clock, config.paxos.election_timeout_ms / 1000)
        self.upgrade = Upgrade(config, self.handshake.levels, self.peers, clock)
        self.load = Load(self.gateway, clock, surroundings.cpu_seconds, config.paxos.window_entries)
        self.services = Services(
            KvService(self.gateway, clock, self.load.cpu),
            LeaseService(self.gateway, surroundings.random),
            LockService(self.gateway, surroundings.random),
            SessionService(self.gateway),
            ExchangeService(self.gateway, config.limits, clock, surroundings.random, self.load),
            ClusterService(self.status, self.gateway, self.upgrade, self.splitter, self.spreader, clients, clock),
        )
        self.replicas: Replicas | None = None
        """Once the cluster is formed."""

    def stop(self) -> None:
        """Stop gracefully; `run` returns when that is done."""
        self._stop.set()

    async def run(self, ports: Ports) -> None:
        """Serve. Raises what made it stop, unless that was `stop`."""
        telling = asyncio.create_task(self._tell_awaited())
        try:
            await ports.open()
            self.peers.connect()
            self.handshake.form()
            await self._until_stopped(self.handshake.formed.wait())
            if self.handshake.formed.is_set() and self._failure is None:
                await self._serve(ports)
        finally:
            telling.cancel()
            await ports.close()
            await self.forwarder.close()
            await self._surroundings.clients.close()
            await self.peers.close()
            self.handshake.close()
        if self._failure is not None:
            raise self._failure

    async def _tell_awaited(self) -> None:
        """Log whom this node waits for, soon after its start and again now and then."""
        pause_s = AWAITED_FIRST_S
        while True:
            await self._surroundings.clock.sleep(pause_s)
            if awaited := self.status.awaited:
                log.info("waiting for other nodes", extra=fields(nodes=", ".join(awaited)))
            elif self.replicas is not None and (problems := self.links.problems()):
                log.info("waiting for links to other nodes", extra=fields(why="; ".join(problems)))
            pause_s = AWAITED_AGAIN_S

    async def _serve(self, ports: Ports) -> None:
        """Run the groups until the node is stopped, then hand over and put everything away."""
        replicas = Replicas(self.config, self.handshake.announcement, self.gateway, self._surroundings, self.peers)
        self.transport.cluster = replicas.cluster  # A cluster that has just been formed had no id before.
        await replicas.open()
        self.handshake.serve(replicas.log, replicas.driver)
        if self._failure is not None:
            return await replicas.close()
        self.replicas, self.status.groups, self.status.hosted = replicas, replicas.groups, replicas.hosted
        self.status.digest_checks = replicas.digest_checks
        self.load.replicas = replicas
        await replicas.serve()
        replicas.driver.follow(self.upgrade.follow)
        ports.serve(replicas)
        assert replicas.publisher is not None and replicas.transactions is not None, "it is open"
        self.status.unfinished = replicas.transactions.unfinished
        work = (
            replicas.run(),
            self.handshake.run(),
            self.reporter.run(replicas.digest_checks),
            self.upgrade.run(replicas.groups),
            self.splitter.run(replicas.hosted, replicas.publisher.next_number),
            self.spreader.run(replicas.groups, replicas.lacks_space),
        )
        tasks: list[asyncio.Task[object]] = [asyncio.create_task(each) for each in work]
        try:
            await self._until_stopped(asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))
            if not any(task.done() for task in tasks) and self._failure is None:
                ports.retire()
                tasks += asyncio.create_task(replicas.retire()), asyncio.create_task(self._failed.wait())
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in tasks:
            if not task.cancelled() and (error := task.exception()) is not None:
                raise error
        await replicas.close()

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._failed.set()
        self._stop.set()

    async def _until_stopped(self, other: Awaitable[object]) -> None:
        """Return when the node is to stop, or `other` is done."""
        waiting = asyncio.ensure_future(other)
        stopping = asyncio.create_task(self._stop.wait())
        try:
            await asyncio.wait((waiting, stopping), return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
