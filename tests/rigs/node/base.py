"""Opens a gateway in the same way as a node, but with a stand-in for the other nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ostraka.clock import Clock
from ostraka_server.calls.call import Call
from ostraka_server.config import Address, Config, Member
from ostraka_server.coordination.txn.coordinator import Coordinator
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.local import LocalReplicas
from ostraka_server.gateway.routing import RoutingTable
from ostraka_server.gateway.shard_client import Cancel, OnReply
from ostraka_server.node.node import open_gateway
from ostraka_server.shard.group import Group

MEMBERS = tuple(Member(f"n{i}", Address(f"n{i}", 7501), Address(f"n{i}", 7401)) for i in range(1, 6))


@dataclass
class Sent:
    """A request to another node. The test delivers its reply."""

    call: Call
    node: str
    reply: OnReply
    relay: bool
    is_cancelled: bool = False


class OtherNodes:
    """Records the requests to other nodes, and describes the links to them."""

    def __init__(self) -> None:
        self.forwarded: list[Sent] = []
        self.disconnected: set[str] = set()
        self.relays_to: dict[str | None, list[str]] = {}
        self.has_written = True
        """Whether the requests have left this node."""

    def send(self, node: str, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel | None:
        if node in self.disconnected:
            return None
        self.forwarded.append(sent := Sent(call, node, on_reply, relay))

        def cancel() -> bool:
            sent.is_cancelled = True
            return self.has_written

        return cancel

    def relays(self, node: str | None) -> Sequence[str]:
        return self.relays_to.get(node, ())


def hosting(groups: Mapping[int, Group]) -> LocalReplicas:
    """Return the local replicas of a node that has these groups and enough disk space."""
    return LocalReplicas(RoutingTable(), groups, lambda group: None)


def connect(gateway: Gateway, local: LocalReplicas, clock: Clock, others: OtherNodes | None = None) -> Coordinator:
    """Open the gateway in front of the local replicas, and return its coordinator."""
    others = others or OtherNodes()
    node = gateway._node
    config = Config(
        cluster="c",
        node=node,
        data_dir=Path("unused"),
        members=MEMBERS,
        listen_client=Address(node, 7401),
        listen_replica=Address(node, 7501),
        limits=gateway._limits,
    )
    addresses = {member.node: str(member.client_address) for member in MEMBERS}
    return open_gateway(gateway, local, config, others, others.relays, addresses, clock)
