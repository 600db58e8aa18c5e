"""What nodes tell one another before anything else: who they are, how far the formation is, how far each has seen the
other's log. Here it is decided whether this node may serve, and whom it listens to.

Rule 1: a step of the formation is recorded before it is told (`paxos/formation.py`).
Rule 2: no message is taken from a node whose log is behind what was seen of it (`disk/directory/rollback_guard.py`).
Rule 3: a node that learns that it must not go on stops, and says why.
Rule 4: who does not know the cluster's feature level takes no part (`member_levels.py`).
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
from ostraka_server.paxos.formation import Announcement, Formation, FormationError, Identity, Stage, Stranger
from ostraka_server.peers.member_levels import MemberLevels
from ostraka_server.shard.group import Group
from ostraka_server.wire import replica_pb2 as wire

WIRE_FORMAT = 1

SEEN_LOGS_SAVED_S = 60.0
"""How far the others' logs were seen is written down this often."""

Deliver = Callable[[str, Sequence[bytes]], None]
"""Receives the replica messages from a node."""

log = logging.getLogger("ostraka.node")


class Handshake:
    """One node's `peers.connections.Handler`."""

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
        """`on_refused` is told why this node must not go on, `on_waiting` which nodes the formation waits for;
        `say_hello` is called when everyone is to hear what has changed. Raises DirectoryRefused."""
        self._config = config
        self._storage = storage
        self._clock = clock
        record = self._record = storage.record(config.cluster, config.node, tuple(SHARDS), random)
        self._formation = Formation(record.announcement, frozenset(member.node for member in config.members))
        self._rollback_guard = RollbackGuard(config.node, storage.seen_logs())
        self.levels = MemberLevels(config.node, clock)
        self._log: AcceptorLog | None = None
        self._deliver: Deliver = lambda node, messages: None
        self.known: dict[str, wire.Hello] = {}
        """What the others told last, by node."""
        self.formed = asyncio.Event()
        """The first epoch has begun."""
        self._on_refused = on_refused
        self._on_waiting = on_waiting
        self._say_hello = say_hello

    @property
    def announcement(self) -> Announcement:
        """What this node has recorded."""
        return self._record.announcement

    @property
    def missing(self) -> list[str]:
        """The nodes without which the cluster cannot be formed; none once it is."""
        return [] if self._formation.started else self._formation.missing

    def form(self) -> None:
        """Make the formation's next step durable, then tell it."""
        step = self._formation.announcement
        if step != self._record.announcement:
            if step.stage is Stage.STARTED:
                open_log(self._config, cluster_id(step.members), self._storage, must_exist=False).close()
                self.levels.form()
            self._record.record(step)
            log.info("cluster formation advanced", extra=fields(stage=step.stage.name.lower()))
            self._say_hello()
        if self._formation.started:
            self.formed.set()
        else:
            self._on_waiting(self._formation.missing)

    def serve(self, log: AcceptorLog, groups: Iterable[Group], deliver: Deliver) -> None:
        """The groups are there: their messages are taken from now on, unless this node must not go on."""
        self._log, self._deliver = log, deliver
        for group in groups:
            self.levels.notice(group.machine.level)
        with suppress(Stranger):
            self._check_own_log()

    async def run(self) -> None:
        """Save what is seen of the others, for ever."""
        beside = self._storage.runner("seen")  # a sync must not hold up the loop
        try:
            while True:
                await self._clock.sleep(SEEN_LOGS_SAVED_S)
                seen = dict(self._rollback_guard.seen)
                await beside.run(partial(self._storage.save_seen_logs, seen))
        finally:
            beside.close()

    def close(self) -> None:
        """Save it a last time, and let another process have the directory. Blocking."""
        self._storage.save_seen_logs(self._rollback_guard.seen)
        self._record.close()

    # What peers tell (see peers.connections.Handler)

    def hello(self) -> wire.Hello:
        """What to tell a peer first."""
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
            zone=config.zone,
            sends_reports=True,
        )

    def on_hello(self, hello: wire.Hello) -> str:
        """Take a peer's Hello. Raises Stranger; where it is this node that must not go on, the node stops."""
        if hello.format != WIRE_FORMAT:
            raise Stranger(
                f"the peer uses wire format {hello.format}, but this release uses {WIRE_FORMAT}: "
                "run compatible releases on all nodes"
            )
        if hello.cluster_name != self._config.cluster:
            raise Stranger(
                f"the peer belongs to cluster {hello.cluster_name!r}, not to {self._config.cluster!r}: "
                "check the cluster name and the member addresses on both nodes"
            )
        if hello.receiver not in ("", self._config.node):
            raise Stranger(
                f"the peer expected node {hello.receiver!r} at this address, but this is node {self._config.node!r}: "
                "correct the member addresses in the peer's configuration"
            )
        node = hello.self.node
        try:
            moved_on = self._formation.hear(_announcement(hello))
        except FormationError as error:
            self._refuse(error)
        self.known[node] = hello
        try:
            self.levels.hear(node, hello)
        except UnknownLevel as error:
            self._refuse(error)
        seen = (each.sequence for each in hello.seen if each.node == self._config.node)
        self._rollback_guard.told(node, max(seen, default=0))
        self._check_own_log()
        if moved_on or not self.formed.is_set():
            try:
                self.form()
            except (OSError, LogError) as error:  # nobody knows what is on the disk now, so it is not tried again
                self._refuse(error)
        return node

    def takes_part(self, node: str) -> bool:
        """Whether messages may be sent to the node."""
        return node not in self.levels.outdated

    def sequence(self, node: str) -> int:
        """How far `node` is told that this node's log is durable; 0 until it is open, when no messages are sent."""
        if self._log is None:
            return 0
        return self._rollback_guard.to_tell(node, self._log.recovered_sequence, self._log.sequence)

    def on_messages(self, node: str, messages: Sequence[bytes], sequence: int) -> None:
        """Replica messages; dropped until this node serves. Raises Stranger for a node that has forgotten something, or
        does not know the cluster's feature level."""
        self.levels.check(node)
        try:
            self._rollback_guard.saw(node, sequence)
        except Stranger:
            self._say_hello()  # which tells it what it was seen at
            raise
        self._deliver(node, messages)

    def _check_own_log(self) -> None:
        if self._log is not None:
            try:
                self._rollback_guard.check_own(self._log.recovered_sequence, self._log.sequence, self._storage.path)
            except DirectoryRefused as refusal:
                self._refuse(refusal)

    def _refuse(self, error: Exception) -> NoReturn:
        self._on_refused(error)
        raise Stranger("this node is stopping because of a fatal error: see its final error message") from error


def _to_wire(identity: Identity) -> wire.Identity:
    replicas = [wire.GroupReplica(group=group, replica=replica) for group, replica in identity.replicas]
    return wire.Identity(node=identity.node, replicas=replicas)


def _identity(identity: wire.Identity) -> Identity:
    return Identity(identity.node, tuple(sorted((each.group, each.replica) for each in identity.replicas)))


def _announcement(hello: wire.Hello) -> Announcement:
    try:
        stage = Stage(hello.stage)
    except ValueError as error:
        raise Stranger(
            f"the peer reports a cluster formation stage ({hello.stage}) that this release does not support: "
            "form the cluster with the same release on all nodes"
        ) from error
    return Announcement(_identity(hello.self), stage, tuple(_identity(member) for member in hello.members))
