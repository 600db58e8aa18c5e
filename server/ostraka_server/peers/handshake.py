"""The exchange of Hello messages, which decides whether this node may serve and which peers it accepts.

A Hello identifies its sender, and reports the progress of the initial cluster formation and of the other nodes' logs.

Rule 1: each step of the formation is durable before it is announced (`paxos/formation.py`).
Rule 2: no message is accepted from a node whose log has been rolled back (`disk/directory/rollback_guard.py`).
Rule 3: a node that learns that it must not continue stops, and reports the reason.
Rule 4: a node that does not support the cluster's feature level is excluded (`member_levels.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import NoReturn

from ostraka.clock import Clock
from ostraka_server.config import Config
from ostraka_server.disk.directory.data_directory import DirectoryRefused, cluster_id
from ostraka_server.disk.directory.rollback_guard import RollbackGuard
from ostraka_server.disk.directory.storage import Storage, open_log
from ostraka_server.disk.log import AcceptorLog, LogError
from ostraka_server.gateway.routing import SHARDS
from ostraka_server.levels import HIGHEST, UnknownLevel
from ostraka_server.logging_setup import fields
from ostraka_server.membership.roster import Roster
from ostraka_server.paxos.formation import Announcement, Formation, FormationError, Identity, PeerRejected, Stage
from ostraka_server.peers.identities import first_directory, own_record
from ostraka_server.peers.member_levels import MemberLevels
from ostraka_server.shard.group import Group
from ostraka_server.wire import replica_pb2 as wire

WIRE_FORMAT = 1

SEEN_LOGS_SAVED_S = 60.0
"""How often the observed positions of the other nodes' logs are saved."""

Deliver = Callable[[str, Sequence[bytes]], None]
"""Receives the replica messages from a node."""

log = logging.getLogger("ostraka.node")


class Handshake:
    """Creates this node's Hello and checks those of its peers. Implements `connections.Handler`."""

    def __init__(
        self,
        config: Config,
        storage: Storage,
        clock: Clock,
        random: Random,
        *,
        on_refused: Callable[[Exception], object],
        on_waiting: Callable[[list[str]], object],
        say_hello: Callable[[], object],
    ) -> None:
        """Create the handshake, which builds this node's Hello message and checks those of its peers.

        `on_refused` receives the error that must stop this node. `on_waiting` receives the nodes that the initial
        cluster formation (bootstrap) is waiting for. `say_hello` sends a new Hello to all peers.

        Raises DirectoryRefused if the data directory cannot be used.
        """
        self._config = config
        self._storage = storage
        self._clock = clock
        record = self._record = storage.record(config.cluster, config.node, tuple(SHARDS), random)
        self._formation = Formation(record.announcement, frozenset(member.node for member in config.members))
        self._rollback_guard = RollbackGuard(config.node, storage.seen_logs())
        self.roster = Roster(own_record(record.announcement.identity, config))
        self.levels = MemberLevels(config.node, clock)
        self._log: AcceptorLog | None = None
        self._deliver: Deliver = lambda node, messages: None
        self.known: dict[str, wire.Hello] = {}
        """The latest handshake message (Hello) of each peer."""
        self.formed = asyncio.Event()
        """Set once the cluster has been formed."""
        self._on_refused = on_refused
        self._on_waiting = on_waiting
        self._say_hello = say_hello

    @property
    def announcement(self) -> Announcement:
        """The state of the initial cluster formation (bootstrap) that this node has durably recorded."""
        return self._record.announcement

    @property
    def missing(self) -> list[str]:
        """The nodes without which the cluster cannot be formed. The list is empty once it has been formed."""
        return [] if self._formation.started else self._formation.missing

    def form(self) -> None:
        """Make the next step of the initial cluster formation (bootstrap) durable, and then announce it."""
        step = self._formation.announcement
        if step != self._record.announcement:
            if step.stage is Stage.STARTED:
                open_log(self._config, cluster_id(step.members), self._storage, must_exist=False).close()
                self.levels.form()
            self._record.record(step)
            log.info("cluster formation advanced", extra=fields(stage=step.stage.name.lower()))
            self._say_hello()
        if self._formation.started:
            self.roster.adopt(first_directory(step.members, self._config.members))
            self.formed.set()
        else:
            self._on_waiting(self._formation.missing)

    def serve(self, log: AcceptorLog, groups: Iterable[Group], deliver: Deliver) -> None:
        """Start passing replica messages to `deliver`, and check this node's log against its peers' observations."""
        self._log, self._deliver = log, deliver
        for group in groups:
            self.levels.notice(group.machine.level)
        with suppress(PeerRejected):
            self._check_own_log()

    async def run(self) -> None:
        """Periodically save the observed sequence numbers of the other nodes' logs, until cancelled."""
        runner = self._storage.runner("seen")  # A sync must not block the event loop.
        try:
            while True:
                await self._clock.sleep(SEEN_LOGS_SAVED_S)
                seen = dict(self._rollback_guard.seen)
                await runner.run(partial(self._storage.save_seen_logs, seen))
        finally:
            runner.close()

    def close(self) -> None:
        """Save the observed sequence numbers of the other nodes' logs, and unlock the data directory.

        This blocks the calling thread.
        """
        self._storage.save_seen_logs(self._rollback_guard.seen)
        self._record.close()

    # The methods of `connections.Handler`

    def hello(self) -> wire.Hello:
        """Return this node's current handshake message."""
        announcement, config = self.announcement, self._config
        return wire.Hello(
            format=WIRE_FORMAT,
            cluster_name=config.cluster,
            self=_to_wire(announcement.identity),
            stage=wire.Stage.Value(announcement.stage.name),
            members=[_to_wire(member) for member in announcement.members],
            client_address=str(config.advertise_client),
            replica_address=str(config.advertise_replica),
            http_address=str(config.advertise_http),
            seen=[wire.Seen(node=node, sequence=sequence) for node, sequence in self._rollback_guard.seen.items()],
            feature_level=HIGHEST,
            cluster_level=self.levels.cluster,
            asked_level=self.levels.asked,
            asked_without=sorted(self.levels.asked_without),
            zone=config.zone,
            sends_reports=True,
        )

    def on_hello(self, hello: wire.Hello) -> str:
        """Accept a peer's Hello, or raise PeerRejected. If it shows that this node is at fault, the node stops."""
        if hello.format != WIRE_FORMAT:
            raise PeerRejected(
                f"the peer uses wire format {hello.format}, but this release uses {WIRE_FORMAT}: "
                "run compatible releases on all nodes"
            )
        if hello.cluster_name != self._config.cluster:
            raise PeerRejected(
                f"the peer belongs to cluster {hello.cluster_name!r}, not to {self._config.cluster!r}: "
                "check the cluster name and the member addresses on both nodes"
            )
        if hello.receiver not in ("", self._config.node):
            raise PeerRejected(
                f"the peer expected node {hello.receiver!r} at this address, but this is node {self._config.node!r}: "
                "correct the member addresses in the peer's configuration"
            )
        node = hello.self.node
        try:
            has_advanced = self._formation.receive(_announcement(hello))
        except FormationError as error:
            self._fail(error)
        self.known[node] = hello
        try:
            self.levels.hear(node, hello)
        except UnknownLevel as error:
            self._fail(error)
        seen = (each.sequence for each in hello.seen if each.node == self._config.node)
        self._rollback_guard.record_own_sequence(node, max(seen, default=0))
        self._check_own_log()
        if has_advanced or not self.formed.is_set():
            try:
                self.form()
            except (OSError, LogError) as error:  # The state of the disk is now unknown, so a retry is unsafe.
                self._fail(error)
        return node

    def takes_part(self, node: str) -> bool:
        """Return whether replica messages may be sent to the node."""
        return node not in self.levels.outdated

    def sequence(self, node: str) -> int:
        """Return the durable sequence number of this node's log to report to `node`, or 0 before the log is open."""
        if self._log is None:
            return 0
        return self._rollback_guard.sequence_to_report(node, self._log.recovered_sequence, self._log.sequence)

    def on_messages(self, node: str, messages: Sequence[bytes], sequence: int) -> None:
        """Deliver replica messages, or drop them if this node does not serve yet.

        Raises PeerRejected if the sender's log was rolled back, or if it does not support the cluster's feature level.
        """
        self.levels.check(node)
        try:
            self._rollback_guard.record_peer_sequence(node, sequence)
        except PeerRejected:
            self._say_hello()  # The Hello shows the peer that its log has been rolled back.
            raise
        self._deliver(node, messages)

    def _check_own_log(self) -> None:
        if self._log is not None:
            try:
                self._rollback_guard.check_own(self._log.recovered_sequence, self._log.sequence, self._storage.path)
            except DirectoryRefused as error:
                self._fail(error)

    def _fail(self, error: Exception) -> NoReturn:
        self._on_refused(error)
        raise PeerRejected("this node is stopping because of a fatal error: see its final error message") from error


def _to_wire(identity: Identity) -> wire.Identity:
    replicas = [wire.GroupReplica(group=group, replica=replica) for group, replica in identity.replicas]
    return wire.Identity(node=identity.node, replicas=replicas)


def _identity(identity: wire.Identity) -> Identity:
    return Identity(identity.node, tuple(sorted((each.group, each.replica) for each in identity.replicas)))


def _announcement(hello: wire.Hello) -> Announcement:
    try:
        stage = Stage(hello.stage)
    except ValueError as error:
        raise PeerRejected(
            f"the peer reports a cluster formation stage ({hello.stage}) that this release does not support: "
            "form the cluster with the same release on all nodes"
        ) from error
    return Announcement(_identity(hello.self), stage, tuple(_identity(member) for member in hello.members))
