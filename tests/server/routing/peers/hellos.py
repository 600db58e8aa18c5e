"""A handshake on storage in memory, and the Hellos of the other nodes of its cluster."""

from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Any

from ostraka_server.base.config import Address, Config, Limits, Log, Member, Paxos
from ostraka_server.base.levels import HIGHEST
from ostraka_server.routing.peers.admission.handshake import Handshake
from ostraka_server.routing.peers.admission.hellos import describe
from ostraka_server.routing.peers.admission.identities import first_directory, record_of
from ostraka_server.rules.membership.directory import Contact
from ostraka_server.rules.paxos.formation import Announcement, FormationStage, Identity
from ostraka_server.wire.replica_pb2 import Hello
from tests.rigs.clocks import ManualClock
from tests.server.replica.disk.log.memory import MemoryDirectory


def identity(number: int, name: str = "") -> Identity:
    return Identity(name or f"n{number}", ((0, 1000 + number), (1, number)))


FOUNDERS = tuple(map(identity, (1, 2, 3)))
MEMBERS = tuple(Member(each.node, Address(each.node, 7501), Address(each.node, 7401)) for each in FOUNDERS)
DIRECTORY = first_directory(FOUNDERS, MEMBERS).with_nodes(record_of(identity(4), Contact("n4:7501", "n4:7401")))
"""Version 1, which has admitted n4."""


def hello_of(sender: Identity, founders: tuple[Identity, ...] = FOUNDERS, **fields: Any) -> Hello:
    """Return the Hello of a running node, or that of a node with a new data directory if there are no `founders`."""
    defaults = {"replica_address": f"{sender.node}:7501", "client_address": f"{sender.node}:7401"}
    hello = Hello(**{"cluster_name": "c", "feature_level": HIGHEST, **defaults, **fields})
    hello.MergeFrom(
        describe(Announcement(sender, FormationStage.STARTED if founders else FormationStage.FORMATTED, founders))
    )
    return hello


class Disk:
    """The parts of `Storage` that a handshake uses."""

    path = Path("data")

    def __init__(self, announcement: Announcement) -> None:
        self.announcement = announcement
        self.peers = ""

    def record(self, *given: Any) -> Any:
        """Open the record, or write it."""
        if len(given) == 1:
            (self.announcement,) = given
        return self

    def close(self) -> None: ...

    def log(self) -> MemoryDirectory:
        return MemoryDirectory()

    def seen_logs(self) -> dict[str, int]:
        return {}

    def save_seen_logs(self, seen: Mapping[str, int]) -> None: ...

    def known_peers(self) -> str:
        return self.peers

    def save_known_peers(self, text: str) -> None:
        self.peers = text


class Greeter:
    """One process of a node, reduced to its handshake. `failures` has the errors that would stop it."""

    def __init__(self, own: Identity, stage: FormationStage, *, disk: Disk | None = None, **settings: Any) -> None:
        founders = () if stage is FormationStage.FORMATTED else FOUNDERS
        self.disk: Any = disk or Disk(Announcement(own, stage, founders))
        self.clock = ManualClock()
        self.failures: list[Exception] = []
        self.connected: set[str] = set()
        config = Config(
            cluster="c",
            node=own.node,
            data_dir=Disk.path,
            listen_client=Address(own.node, 7401),
            require_tls=False,
            listen_replica=Address(own.node, 7501),
            log=Log(segment_bytes=256 << 10),
            paxos=Paxos(window_bytes=64 << 10),
            limits=Limits(value_bytes_max=1 << 10, request_bytes_max=16 << 10),
            **{"members": MEMBERS, **settings},
        )
        self.handshake = Handshake(
            config,
            self.disk,
            self.clock,
            Random(1),
            on_fatal_error=self.failures.append,
            on_waiting=lambda nodes: None,
            say_hello=lambda: None,
            hears=self.connected.__contains__,
        )
        self.roster = self.handshake.roster
        self.handshake.form()


def founder(**options: Any) -> Greeter:
    """Return the running node n1."""
    return Greeter(FOUNDERS[0], FormationStage.STARTED, **options)


def joiner(own: Identity | None = None) -> Greeter:
    """Return a node with a new data directory and `join`. By default it is n4."""
    return Greeter(own or identity(4), FormationStage.FORMATTED, members=(), join=(Address("n1", 7501),))
