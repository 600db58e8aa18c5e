"""Bugs in how an epoch ends and the next one begins. The numbers are those of the invariants in `paxos/DESIGN.md`."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.rules.epochs import Configuration, ends_epoch, next_configuration
from ostraka_server.rules.paxos import acceptor, epoch, leadership, replica
from ostraka_server.rules.paxos.acceptor import Acceptor
from ostraka_server.rules.paxos.epoch import Epoch
from ostraka_server.rules.paxos.leadership import Leadership
from ostraka_server.rules.paxos.messages import Fetch, HeartbeatAck, Message, Probe
from ostraka_server.rules.paxos.ready import Ready
from ostraka_server.rules.paxos.replica import Replica
from tests.simulation.mutants.mutant import Patches

# Invariant 11: an epoch decides nothing above its seal


def leader_passes_seal() -> Patches:
    """A leader proposes and decides entries after its own seal."""
    return [patch.object(leadership, "ends_epoch", lambda entry: False), *_deciding_past_seal()]


def adopted_seal_ignored() -> Patches:
    """A new leader proposes and decides its barrier above a seal that it has adopted."""
    original = Leadership.begin

    def begin(self: Leadership, adopted: Iterable[tuple[int, bytes]], now: float, ready: Ready) -> None:
        with patch.object(leadership, "ends_epoch", lambda entry: False):
            original(self, adopted, now, ready)

    return [patch.object(Leadership, "begin", begin), *_deciding_past_seal()]


def _deciding_past_seal() -> Patches:
    return [patch.object(acceptor, "SEAL_TAG", b"no payload begins like this")]


def fetch_not_cut() -> Patches:
    """Fetched entries are examined past the seal, so that a batch that crosses it is never accepted."""
    return [patch.object(Acceptor, "up_to_seal", lambda self, entries, epoch: list(entries))]


def seal_forgotten_at_restart() -> Patches:
    """A replica that restarts between deciding and applying a seal considers its epoch open."""
    original = Acceptor.__init__
    return [patch.object(Acceptor, "__init__", lambda self, durable: original(self, replace(durable, is_sealed=False)))]


def snapshot_hides_seal() -> Patches:
    """A replica stays in its epoch when it installs a snapshot of a later one."""
    original = Replica.install

    def install(self: Replica, through: int, configuration: Configuration, now: float) -> None:
        original(self, through, self.configuration, now)

    return [patch.object(Replica, "install", install)]


def stale_seal_ends_epoch() -> Patches:
    """A seal for the previous epoch is taken for the end of the current one."""

    def ends_any_epoch(entry: Entry) -> bool:
        return ends_epoch(entry) or ends_epoch(entry._replace(ballot=Ballot(entry.ballot.epoch - 1, 0, 0)))

    return [patch.object(acceptor, "ends_epoch", ends_any_epoch)]


# Invariant 12: entering an epoch


def enters_when_accepted() -> Patches:
    """A replica enters the next epoch as soon as it has accepted the seal."""
    original = Replica.step

    def step(self: Replica, sender: int, message: Message, now: float) -> None:
        original(self, sender, message, now)
        for entry in () if self.leads else self._ready.entries:
            if configuration := next_configuration(entry.ballot.epoch, entry.slot, entry.payload):
                self.configure(configuration, now)

    return [patch.object(Replica, "step", step)]


def campaigns_behind_its_epoch() -> Patches:
    """After a crash, a replica campaigns in the epoch of its promise with the voters of its state machine."""
    return [patch.object(Epoch, "is_configured", property(lambda self: True))]


def mark_ignored_in_ended_epoch() -> Patches:
    """A replica forgets that the slots above a faulty one are decided, although it has left their epoch."""
    original = Acceptor.__init__
    return [
        patch.object(Acceptor, "__init__", lambda self, durable: original(self, replace(durable, marked_through=0)))
    ]


# Invariant 13: quorums


def old_quorum_size() -> Patches:
    """The size of a quorum stays that of the previous epoch."""
    original = Epoch._assign_roles

    def assign_roles(self: Epoch) -> None:
        quorum = getattr(self, "quorum", None)
        original(self)
        self.quorum = min(quorum or self.quorum, self.quorum)

    return [patch.object(Epoch, "_assign_roles", assign_roles)]


def learners_vote() -> Patches:
    """Learners are asked for their promises and votes, and those are counted."""
    original = Epoch._assign_roles

    def assign_roles(self: Epoch) -> None:
        original(self)
        self.others, self.possible_voters, self.learners = self.peers, self.known, ()

    return [patch.object(Epoch, "_assign_roles", assign_roles)]


def learner_confirms_reads() -> Patches:
    """A learner's acknowledgement of a heartbeat counts like a voter's."""
    original = Replica._screen

    def screen(self: Replica, sender: int, message: Message, now: float) -> bool:
        return isinstance(message, HeartbeatAck) or original(self, sender, message, now)

    return [patch.object(Replica, "_screen", screen)]


def learner_gets_read_index_without_round() -> Patches:
    """A leader takes itself and a learner that requests a read index for a quorum."""
    original = Leadership.read_index_for

    def read_index_for(self: Leadership, requester: int, ballot: Ballot) -> int | None:
        return original(self, self._others[0] if self._others else requester, ballot)

    return [patch.object(Leadership, "read_index_for", read_index_for)]


# Invariant 14: rounds


def rounds_restart() -> Patches:
    """Every epoch counts its rounds from 1."""
    return [patch.object(epoch, "round_before", lambda number: 0)]


def rounds_continue() -> Patches:
    """A replica continues from the last round that it has seen."""
    original = Epoch.configure

    def configure(self: Epoch, configuration: Configuration) -> bool:
        highest = self.highest_round
        is_later = original(self, configuration)
        self.highest_round = highest
        return is_later

    return [patch.object(Epoch, "configure", configure), *rounds_restart()]


# Invariant 15: catching up across epochs


def fetch_only_in_own_epoch() -> Patches:
    """A replica serves no fetch from an older epoch."""
    original = replica._HANDLERS[Fetch]

    def on_fetch(self: Replica, sender: int, message: Fetch, now: float) -> None:
        if message.ballot.epoch >= self.epoch:
            original(self, sender, message, now)

    return [patch.dict(replica._HANDLERS, {Fetch: on_fetch})]


def later_epoch_ignored() -> Patches:
    """A message from a later epoch causes no fetch."""
    return [patch.object(Replica, "_on_later_epoch", lambda self, source, through, now: None)]


def probes_ignored() -> Patches:
    """Probes are ignored, so a replica that cannot campaign neither reports a seal nor learns of one."""
    return [patch.dict(replica._HANDLERS, {Probe: lambda self, sender, message, now: None})]


# Invariant 16: reads at a seal


def sealed_leader_serves_reads() -> Patches:
    """A leader that has decided its seal keeps leading until it has applied the seal."""
    original = Replica._on_sealed

    def on_sealed(self: Replica, now: float) -> None:
        return self.announce_decided(now) if self.leads else original(self, now)

    return [patch.object(Replica, "_on_sealed", on_sealed)]


def adopter_serves_reads() -> Patches:
    """A leader that has adopted a seal confirms reads although it has no barrier."""
    serving: Any = vars(Leadership)["serving"]
    return [patch.object(Leadership, "serving", property(lambda self: self.is_sealing or serving.fget(self)))]
