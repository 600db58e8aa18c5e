"""Tracks the nodes that contact this node without being in the directory, and why each of them cannot be admitted."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ostraka._protocol.releases import release_of_level
from ostraka._util.clock import Clock
from ostraka_server.base.config import Address
from ostraka_server.base.logging_setup import LogLimiter, fields
from ostraka_server.routing.peers.admission.hellos import Greeting, dialable, printable
from ostraka_server.routing.peers.admission.member_levels import MemberLevels
from ostraka_server.rules.membership.directory import NodeId, NodeRecord
from ostraka_server.rules.membership.roster import Applicant, Roster

APPLICANTS_MAX: Final = 32

EXPIRY_S: Final = 4.0
"""An applicant is forgotten if no Hello has arrived from it for this long. It sends one every second."""

log = logging.getLogger("ostraka.node")


@dataclass(slots=True)
class _Entry:
    record: NodeRecord
    heard_at: float
    rejection: str
    """A problem that the applicant's Hello shows."""
    free_bytes: int | None
    was_probed: bool = False
    """Whether an attempt to connect back to the applicant has ended."""
    probe_failure: str = ""
    """Why the last such attempt has failed, or an empty string."""


class Applicants:
    """Maintains `Roster.applicants`."""

    def __init__(self, roster: Roster, levels: MemberLevels, hears: Callable[[str], bool], clock: Clock) -> None:
        """Create an empty list. `hears` returns whether the admitted node with a name is connected."""
        self.listeners: list[Callable[[], object]] = []
        """Called when a new applicant has appeared, or when this node has become one."""
        self._roster = roster
        self._levels = levels
        self._hears = hears
        self._clock = clock
        self._entries: dict[NodeId, _Entry] = {}
        self._log_limiter = LogLimiter(clock)

    def receive_greeting(self, greeting: Greeting, rejection: str = "") -> str:
        """Record an applicant's Hello, and return why it cannot be admitted, or an empty string if it can.

        `rejection` is a reason that the caller has already found.
        """
        sender = greeting.sender
        before = self._roster.applicants.get(sender.name)
        problem = self._add(greeting, rejection)
        if not rejection and (before is None or before.record != sender):
            if self._log_limiter.is_due(sender.name):
                log.info("a node asks to join", extra=fields(node=sender.name, address=sender.contact.replica_address))
            for listener in self.listeners:
                listener()
        return problem

    def _add(self, greeting: Greeting, rejection: str) -> str:
        """Add or replace an applicant's entry unless the list is full, and return its problem or an empty string."""
        hello = greeting.hello
        record = greeting.sender
        free_bytes = hello.free_bytes if hello.HasField("free_bytes") else None
        entry = _Entry(record, self._clock.now(), rejection or self._rejection(greeting), free_bytes)
        earlier = self._entries.pop(record.id, None)
        if earlier is not None and earlier.record == record:
            entry.was_probed = earlier.was_probed
            entry.probe_failure = earlier.probe_failure

        # An applicant that could be admitted is never displaced.
        if len(self._entries) >= APPLICANTS_MAX:
            rejected = next((other for other in self._entries.values() if other.rejection or other.probe_failure), None)
            if rejected is None:
                return entry.rejection or f"{APPLICANTS_MAX} other nodes are pending: admit or stop some of them"
            del self._entries[rejected.record.id]

        self._entries[record.id] = entry
        self.refresh()
        return self._problem(entry)

    def unverified(self) -> list[tuple[NodeRecord, Address]]:
        """Return the applicants to which no connection has been made yet, with their advertised addresses."""
        unverified = []
        for entry in self._entries.values():
            was_reached = entry.was_probed and not entry.probe_failure
            address = dialable(entry.record.contact.replica_address)
            if address is not None and not entry.rejection and not was_reached:
                unverified.append((entry.record, address))
        return unverified

    def record_probe(self, record: NodeRecord, failure: str) -> None:
        """Record the result of a connection to an applicant's advertised address. `failure` is empty on success."""
        entry = self._entries.get(record.id)
        if entry is not None and entry.record == record:
            entry.was_probed = True
            entry.probe_failure = failure
            self.refresh()

    def refresh(self) -> None:
        """Forget the applicants that are silent or were admitted, and publish the others in the roster."""
        oldest = self._clock.now() - EXPIRY_S
        directory = self._roster.directory
        self._entries = {
            node_id: entry
            for node_id, entry in self._entries.items()
            if entry.heard_at >= oldest and directory.node(node_id) is None
        }

        # The roster keeps the last applicant of each name, so a rejected one cannot hide one that could be admitted.
        rejected_first = sorted(self._entries.values(), key=lambda entry: not entry.rejection)
        self._roster.applicants.clear()
        for entry in rejected_first:
            self._roster.applicants[entry.record.name] = Applicant(entry.record, self._problem(entry), entry.free_bytes)

    def _rejection(self, greeting: Greeting) -> str:
        """Return the problem that an applicant's Hello shows, or an empty string."""
        record = greeting.sender
        contact = record.contact
        level = greeting.hello.feature_level
        needed = self._levels.cluster_level
        if level < needed:
            return (
                f"the release of node {record.name} is too old: it runs {release_of_level(level)}, but joining needs "
                f"{release_of_level(needed)}. Install the release that the other nodes run"
            )
        if self._roster.directory.node(record.id) or self._roster.directory.node(record.system_replica):
            return f"node {record.name} has the ID of another node: start it with an empty data directory"
        # The sender's own directory lists it. Records are never deleted, so only a recovery can explain why a newer
        # directory does not.
        if greeting.directory is not None and greeting.directory.version < self._roster.directory.version:
            return (
                f"node {record.name} was admitted in a part of the history that a recovery has lost: start it with an "
                "empty data directory"
            )
        if not (dialable(contact.replica_address) and dialable(contact.client_address)):
            return f"node {record.name} advertises an invalid address: set its advertise_replica and advertise_client"
        return printable(greeting.hello.problem)

    def _problem(self, entry: _Entry) -> str:
        """Return why an applicant cannot be admitted now, which also depends on other nodes, or an empty string."""
        name = entry.record.name
        address = entry.record.contact.replica_address
        if entry.rejection:
            return entry.rejection
        if name == self._roster.own.name or self._hears(name):
            return f"the name {name} is in use by a running node: stop that node, or give the new node another name"

        client_address = entry.record.contact.client_address
        for other, used in self._roster.client_addresses.items():  # A replacement may use a stopped node's address.
            if used == client_address and (other == self._roster.own.name or self._hears(other)):
                return (
                    f"node {name} advertises the client address {used}, which the running node {other} uses: set its "
                    "advertise_client to an address at which clients reach it"
                )

        namesakes = [other for other in self._entries.values() if other.record.name == name and not other.rejection]
        if len(namesakes) > 1:
            return f"several pending nodes are named {name}: stop all but one of them, or give them different names"
        if not entry.was_probed:
            return f"the connection back to node {name} at {address} is not confirmed yet: try again in a few seconds"
        if entry.probe_failure:
            return (
                f"node {self._roster.own.name} cannot reach node {name} at {address} ({entry.probe_failure}): set its "
                "advertise_replica to an address that all nodes can reach, and check the firewall"
            )
        return ""
