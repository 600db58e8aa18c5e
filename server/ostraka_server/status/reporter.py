"""Exchanges periodic reports with the other nodes: the state of their connections, and state digests.

A report is a field of a frame, not a replica message. It does not pass through the driver, so it wakes no group, and
releases that do not know the field ignore it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from ostraka.clock import Clock
from ostraka_server.logging_setup import fields
from ostraka_server.peers.connections import Peers
from ostraka_server.peers.links import Links
from ostraka_server.shard.divergence import DigestCheck
from ostraka_server.wire.replica_pb2 import Report

REPORT_INTERVAL_S = 1.0

STARTING_INTERVAL_S = 0.1
"""Reports are sent this often until the node is connected to enough other nodes, so that it becomes ready quickly."""

COMPARE_INTERVAL_S = 10.0
"""How often a leader starts a comparison of its replicas' state digests."""

log = logging.getLogger("ostraka.node")


class Reporter:
    """Sends and receives one node's reports of connections and state digests, from the time its groups are open."""

    def __init__(self, peers: Peers, links: Links, checks: Mapping[int, DigestCheck], clock: Clock) -> None:
        """Create the component that exchanges reports of connections and state digests with the other nodes.

        `checks` has a digest check for each group, and grows when a shard is split.
        """
        self._peers = peers
        self._links = links
        self._checks = checks
        self._clock = clock
        self._sent_links = Report()
        self._problems: list[str] = []
        self.listeners: list[Callable[[], None]] = []
        """Called before each periodic report, and when this node's connectivity problems have changed."""

    async def run(self) -> None:
        """Send and receive reports until cancelled."""
        self._peers.report_listeners.append(self._receive)
        compare_at = self._clock.now() + COMPARE_INTERVAL_S
        while True:
            now = self._clock.now()
            self._check_links()
            self._notify()
            self._sent_links = self._links.report()
            report = Report()
            report.CopyFrom(self._sent_links)
            if starts_round := now >= compare_at:
                compare_at = now + COMPARE_INTERVAL_S
            for number, check in self._checks.items():
                if starts_round and (slot := check.start_round()) is not None:
                    report.digest_requests.add(group=number, slot=slot)
                for slot, digest in check.take_own(now):
                    report.digests.add(group=number, slot=slot, digest=digest)
                check.compare(now)
            self._peers.send_report(report)
            await self._clock.sleep(REPORT_INTERVAL_S if report.has_joined else STARTING_INTERVAL_S)

    def _receive(self, node: str, report: Report) -> None:
        for request in report.digest_requests:
            if request.group in self._checks:
                self._checks[request.group].request(request.slot)
        for each in report.digests:
            if each.group in self._checks:
                self._checks[each.group].add(node, each.slot, each.digest, self._clock.now())
        self._links.receive(node, report)
        self._check_links()
        if (links := self._links.report()) != self._sent_links:  # A starting node is waiting for this confirmation.
            self._sent_links = links
            self._peers.send_report(links)

    def _check_links(self) -> None:
        problems = self._links.problems()
        if problems != self._problems:
            if self._sent_links.has_joined and not self._problems:
                log.warning("node is not ready: check the network", extra=fields(why="; ".join(problems)))
            self._problems = problems
            self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()
