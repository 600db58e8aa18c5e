"""Probes addresses at which the node is not known in advance. A probe exchanges Hellos and nothing else.

- A pending node probes `join` and every node of the cluster, to stay listed there and to detect its admission.
- An admitted node probes `join` while a peer is unreachable, because that peer's address may have changed.
- An admitted node probes `join` after its start. If another cluster responds, the node logs a warning and keeps probing
  that cluster's nodes, so that they can explain why it cannot be admitted.
- An admitted node probes each applicant's advertised address, because a node that it cannot reach must not be admitted.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable
from contextlib import suppress
from typing import Any

from ostraka._util.background import Background
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff, Retry, within
from ostraka_server.base.config import Address, Config
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.routing.peers.admission import hellos
from ostraka_server.routing.peers.admission.handshake import Handshake
from ostraka_server.routing.peers.admission.joining import ADDRESSES_MAX, EXPIRY_S, Application
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.routing.peers.dialing import cause
from ostraka_server.routing.peers.sockets import Sockets
from ostraka_server.rules.membership.directory import NodeRecord, State
from ostraka_server.rules.paxos.formation import FormationStage, PeerRejected

FIRST_INTERVAL_S = 0.1
INTERVAL_S = 1.0
"""The pause between rounds of probes. For a node that has just become pending, it starts short and doubles."""

_IN_FLIGHT_MAX = 2 * ADDRESSES_MAX
"""The limit on concurrent tasks. It allows for a lookup and a probe of each address."""

log = logging.getLogger("ostraka.node")


class Rejected(PeerRejected):
    """A node has responded with a rejection and without its Hello, so it does not belong to this node's cluster."""


async def exchange_hellos(peers: Peers, address: Address) -> tuple[hellos.Greeting, str]:
    """Return the Hello and any rejection of the node at `address`. Raises OSError or PeerRejected without a Hello."""
    response = await peers.probe(address)
    rejection = hellos.printable(response.rejection)
    if not response.HasField("hello"):
        if rejection:
            raise Rejected(rejection)
        raise PeerRejected("the response is not a Hello: check that the peer is an Ostraka node")
    return hellos.parse(response.hello), rejection


class ClusterDiscovery:
    """Sends one node's probes."""

    def __init__(
        self,
        config: Config,
        handshake: Handshake,
        peers: Peers,
        sockets: Sockets,
        storage: Storage,
        clock: Clock,
        on_pending: Callable[[str], object],
    ) -> None:
        """Create the component. While this node is pending, `on_pending` repeatedly receives what it waits for."""
        self._reserve_bytes = config.limits.disk_reserve_bytes + config.log.segment_bytes
        self._handshake = handshake
        self._standing = handshake.standing
        self._peers = peers
        self._sockets = sockets
        self._storage = storage
        self._clock = clock
        self._on_pending = on_pending
        self._background = Background()
        self._in_flight: set[Hashable] = set()
        """The keys of the work that `_start` has begun, and that is still running."""
        self._resolved: dict[Address, list[Address]] = {}
        """The IP addresses of each probed name."""
        self._applicant_news = asyncio.Event()
        self._join = config.join
        self._checks_join_until = clock.now() + EXPIRY_S if self._standing.cluster else 0.0
        """Until when a member probes `join` for another cluster. Each response of such a cluster extends it."""
        self._other_cluster = Application(config.node, clock)
        """Collects the addresses of that other cluster. This node does not apply to join it."""
        handshake.applicants.listeners.append(self._applicant_news.set)

    async def run(self) -> None:
        """Probe until cancelled."""
        retry = Retry(self._clock, Backoff(FIRST_INTERVAL_S, INTERVAL_S))
        try:
            while True:
                self._applicant_news.clear()
                self._start_round()
                if self._standing.application is None:
                    await self._clock.sleep(FIRST_INTERVAL_S)  # This limits the rate of rounds that applicants cause.
                    await within(self._clock, self._clock.now() + INTERVAL_S, self._applicant_news.wait())
                else:
                    await retry.pause()
        finally:
            await self._background.cancel()

    def _start_round(self) -> None:
        applicants = self._handshake.applicants
        applicants.refresh()
        for applicant, address in applicants.unverified():
            self._start(applicant, self._verify, applicant, address)

        application = self._standing.application
        if application is None:
            wanted = self._addresses_as_member()
            self._resolved.clear()
        else:
            self._start("disk", self._measure_disk, application)
            self._on_pending(application.waits_for)
            wanted = [*self._handshake.book.seeds, *application.addresses]
            self._forget_all_but(wanted, application)

        for address in wanted:
            self._start(("name", address), self._probe_name, address)

    def _addresses_as_member(self) -> list[Address]:
        """Return the addresses that a node probes while it is not pending."""
        standing = self._standing
        wanted: list[Address] = []

        reaches_all_peers = standing.state is not None and all(map(self._peers.is_reachable, standing.peers))
        if standing.cluster and standing.state is not State.REMOVED and not reaches_all_peers:
            wanted += self._handshake.book.seeds

        if self._clock.now() < self._checks_join_until:
            wanted += self._join
            wanted += self._other_cluster.addresses
        return wanted

    def _forget_all_but(self, wanted: list[Address], application: Application) -> None:
        """Keep only the results for the `wanted` addresses, and for the IP addresses of their names."""
        self._resolved = {address: self._resolved.get(address, []) for address in wanted}
        probed = set(wanted).union(*self._resolved.values())
        application.forget_all_but(probed)

    def _start(self, key: Hashable, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        """Start `work`, unless the work with this key is still running or `_IN_FLIGHT_MAX` has been reached."""
        if key not in self._in_flight and len(self._in_flight) < _IN_FLIGHT_MAX:
            self._in_flight.add(key)
            task = self._background.start(work(*arguments))
            task.add_done_callback(lambda _: self._in_flight.discard(key))

    async def _probe_name(self, address: Address) -> None:
        """Probe every IP address of a name. A name such as that of a Kubernetes Service stands for several nodes."""
        try:
            found = [Address(host, address.port) for host in await self._sockets.resolve(address.host)]
        except OSError as error:
            self._record_probe(address, failure=cause(error))
            return

        if address not in found:  # This clears an earlier failure of the lookup.
            self._record_probe(address)
        self._resolved[address] = found
        for ip_address in found:
            self._start(ip_address, self._probe, ip_address)

    async def _probe(self, address: Address) -> None:
        try:
            greeting, rejection = await exchange_hellos(self._peers, address)
        except (OSError, PeerRejected) as error:
            self._record_probe(address, failure=cause(error))
            if isinstance(error, Rejected):
                self._on_other_cluster(address, str(error))
            return

        if self._standing.cluster and greeting.cluster not in (0, self._standing.cluster):
            self._other_cluster.receive_greeting(greeting)
            self._on_other_cluster(address, rejection)
        elif greeting.sender.id == self._standing.roster.own.id:
            self._record_probe(address, failure="this is the node's own address")
        elif greeting.announcement.stage is not FormationStage.STARTED:
            self._record_probe(
                address, failure=f"node {greeting.sender.name} does not belong to a running cluster either"
            )
        else:
            self._record_probe(address, objection=rejection)

    def _on_other_cluster(self, address: Address, why: str) -> None:
        """If this node has a cluster, log a warning and extend the time for which it probes the other one."""
        if self._standing.cluster:
            self._checks_join_until = self._clock.now() + EXPIRY_S
            if self._peers.log_limiter.is_due("join", why):
                log.warning(
                    "the cluster at a configured address rejects this node, which continues to serve its own cluster",
                    extra=fields(address=str(address), why=why),
                )

    async def _verify(self, applicant: NodeRecord, address: Address) -> None:
        try:
            greeting, _ = await exchange_hellos(self._peers, address)
            failure = "" if greeting.sender.id == applicant.id else f"node {greeting.sender.name} listens there"
        except (OSError, PeerRejected) as error:
            failure = cause(error)
        self._handshake.applicants.record_probe(applicant, failure)

    def _record_probe(self, address: Address, *, failure: str = "", objection: str = "") -> None:
        """Record the result of a probe while this node is pending. See `Application.record_probe`."""
        application = self._standing.application
        if application is not None:
            application.record_probe(address, failure=failure, objection=objection)

    async def _measure_disk(self, application: Application) -> None:
        """Keep the free disk space in a pending node's Hello up to date, so that a full node is not admitted."""
        runner = self._storage.runner("disk")
        try:
            while self._standing.application is application:
                with suppress(OSError):
                    free = await runner.run(self._storage.free_space)
                    application.free_bytes = max(0, free.data_bytes - self._reserve_bytes)
                await self._clock.sleep(INTERVAL_S)
        finally:
            runner.close()
