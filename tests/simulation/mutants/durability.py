"""Bugs that send a message before the state that it claims is durable."""

from typing import Any
from unittest.mock import patch

from ostraka_server.base.values import Ballot
from ostraka_server.rules.paxos.acceptor import Acceptor
from ostraka_server.rules.paxos.leadership import Leadership
from ostraka_server.rules.paxos.messages import Accept, Message
from ostraka_server.rules.paxos.ready import Ready
from ostraka_server.rules.paxos.replica import Replica
from tests.simulation.mutants.mutant import Patches, method
from tests.simulation.protocol import watch


def sent_before_sync(*kinds: type[Message]) -> Patches:
    """Messages of these kinds are sent before the state that they claim is durable."""
    original = Replica._after_sync

    def after_sync(self: Replica, to: int, message: Message) -> None:
        if isinstance(message, kinds) and to != self.id:
            self._before_sync(to, message)
        else:
            original(self, to, message)

    return [method(Replica, "_after_sync", after_sync)]


def promise_not_durable() -> Patches:
    """A promise is sent but never written."""

    def promise(self: Acceptor, ballot: Ballot, ready: Ready) -> None:
        self.promised = max(self.promised, ballot)

    return [method(Acceptor, "promise", promise)]


def own_vote_before_sync() -> Patches:
    """A leader counts its own vote before it is durable."""
    original = Leadership._send_proposals

    def send_proposals(self: Leadership, ready: Ready) -> None:
        slots = tuple(entry.slot for entry in self._unsent)
        original(self, ready)
        self.accepted(self.ballot.replica, slots, self.heartbeat_at, ready)

    return [method(Leadership, "_send_proposals", send_proposals)]


def claims_unchecked() -> Patches:
    """Disable the Ready checker, so that the agreement checker must detect the accompanying bug."""

    def only_proposals(agreement: Any, sender: int, message: Message) -> None:
        if isinstance(message, Accept):
            for entry in message.entries:
                agreement.proposed(entry.slot, message.ballot, entry.payload)

    return [patch.object(watch, "check_sent", only_proposals)]
