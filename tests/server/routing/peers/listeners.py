"""A replica transport that listens on a real socket."""

import asyncio
from collections.abc import Callable, Sequence

from ostraka._util.clock import BootClock
from ostraka._util.waiting import within
from ostraka_server.base.config import Address
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.paxos.formation import PeerRejected
from ostraka_server.wire.replica_pb2 import Hello, Identity

HERE = Address("127.0.0.1", 0)
TIMEOUT_S = 10.0


class Handler:
    """A fake node behind the transport. `changed` is set whenever a Hello or a message arrives."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.stage = 0
        self.hellos: list[Hello] = []
        self.messages: list[tuple[str, bytes]] = []
        self.rejects: set[str] = set()
        self.silent_to: set[str] = set()
        self.changed = asyncio.Event()

    def hello(self) -> Hello:
        return Hello(self=Identity(node=self.node), stage=self.stage)  # type: ignore[arg-type]

    def on_hello(self, hello: Hello) -> NodeRecord:
        node: str = getattr(hello, "self").node  # noqa: B009  # the field's name is taken by Python
        if node in self.rejects:
            raise PeerRejected("unknown")
        self.hellos.append(hello)
        self.changed.set()
        return NodeRecord(1, 2, node)

    def is_peer(self, peer: NodeRecord) -> bool:
        return peer.name not in self.rejects

    def on_connected(self, node: str, address: Address) -> None: ...

    def takes_part(self, node: str) -> bool:
        return node not in self.silent_to

    def sequence(self, node: str) -> int:
        return 7

    def on_messages(self, peer: NodeRecord, messages: Sequence[bytes], sequence: int) -> None:
        assert sequence == 7
        self.messages += [(peer.name, message) for message in messages]
        self.changed.set()

    def on_sequence(self, peer: NodeRecord, sequence: int) -> None:
        assert sequence == 7

    async def until(self, done: Callable[[], bool]) -> None:
        """Wait until `done` returns true, checking it after each arrival."""
        while not done():
            self.changed.clear()
            assert await within(CLOCK, CLOCK.now() + TIMEOUT_S, self.changed.wait()), "nothing arrived"


CLOCK = BootClock()


def no_requests(request: object, on_reply: object) -> None:
    raise AssertionError("no request was expected")


async def listening(node: str) -> tuple[Handler, Peers, Address]:
    handler = Handler(node)
    peers = Peers(handler, no_requests, {}, CLOCK)
    return handler, peers, await peers.listen(HERE)
