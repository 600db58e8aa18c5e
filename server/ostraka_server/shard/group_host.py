"""What a group needs of the node that it lives on."""

from __future__ import annotations

from typing import Protocol

from ostraka_server.calls.call import Call
from ostraka_server.shard.reads.read_index import ReadPointMessage
from ostraka_server.values import ReplicaId


class GroupHost(Protocol):
    """What a group needs of the node that it lives on (`hosted_group.py`)."""

    def wake(self) -> None:
        """Have the driver turn the group."""

    def mind(self) -> None:
        """Calls wait in the group: have the driver turn it when their deadlines pass, not now."""

    def send(self, to: ReplicaId, message: ReadPointMessage) -> None:
        """To another replica of the group, at once."""

    def reroute(self, call: Call) -> None:
        """Take a call that this replica surely will not carry out, because it does not lead, its store is lost, or what
        the call is about is another shard's now."""

    def store_lost(self) -> None:
        """The store turned out to be damaged: a snapshot is needed."""

    def has_split(self) -> None:
        """The entry just applied has split off a shard."""
