"""An in-memory cluster without a driver, log or network. Tests step its groups and advance its clock manually."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from random import Random

from ostraka.clock import Timer
from ostraka.transport import Stream, TransportError
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.calls.call import Call
from ostraka_server.calls.responses import ReplyBuilder
from ostraka_server.config import Limits
from ostraka_server.epochs import Configuration
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.machine import Machine
from ostraka_server.paxos import Durable, PaxosConfig, Replica
from ostraka_server.shard.group import Group
from ostraka_server.shard.reads.read_index import ReadIndexMessage
from ostraka_server.values import EMPTY_STATE, NO_BALLOT
from tests.machine.bases import DictBase
from tests.rigs.node.base import connect, hosting
from tests.shard.script import StoppedWall

CLUSTER = 0xC1
SHARDS = {0: 0, 1: 1}
"""Maps each group to its shard."""

CONFIG = PaxosConfig(heartbeat_s=0.1, election_timeout_s=1.0)


class _Timer:
    def __init__(self, when: float, callback: Callable[[], object]) -> None:
        self.when = when
        self.callback = callback
        self.pending = True

    def cancel(self) -> None:
        self.pending = False


class ManualClock:
    """An `ostraka.clock.Clock` that advances only when the test calls `advance`."""

    def __init__(self) -> None:
        self._now = 100.0
        self._timers: list[_Timer] = []
        self.armed = asyncio.Event()
        """Set whenever a timer is scheduled."""

    def now(self) -> float:
        return self._now

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        timer = _Timer(when, callback)
        self._timers.append(timer)
        self.armed.set()
        return timer

    async def sleep(self, seconds: float) -> None:
        raise AssertionError("these tests do not sleep")

    def advance(self, seconds: float) -> None:
        """Advance the time, and run the callbacks that are due."""
        self._now += seconds
        due = [timer for timer in self._timers if timer.pending and timer.when <= self._now]
        self._timers = [timer for timer in self._timers if timer.when > self._now]
        for timer in due:
            timer.callback()


class Wire:
    """An `ostraka.transport.Transport` that records unary calls, responds with `response`, and rejects streams."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, bytes]] = []
        """The address, method and request of each call."""
        self.response: bytes | Error = b""
        self.shards = b""
        """The response to Shards, which is not recorded."""

    async def open(self, address: str) -> Stream:
        raise TransportError(Error(code=14, message="no streams here"))

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        if method.endswith("/Shards"):
            return self.shards
        self.calls.append((address, method, request))
        if isinstance(self.response, Error):
            raise TransportError(self.response)
        return self.response

    async def close(self) -> None:
        pass


class _Host:
    """A node's `GroupHost`."""

    def __init__(self, cluster: Cluster, node: str) -> None:
        self._cluster = cluster
        self._node = node
        self.group: Group

    def wake(self) -> None:
        self._cluster.wake()

    def send(self, to: int, message: ReadIndexMessage) -> None:
        raise AssertionError("these tests request no read index from another replica")

    def reroute(self, call: Call) -> None:
        self._cluster.gateways[self._node].reroute(self.group.id, call)

    def on_store_lost(self) -> None:
        raise AssertionError("these tests damage no store")

    def on_split(self) -> None:
        raise AssertionError("these tests split no shard")


class Cluster:
    """The nodes n1, n2, ..., each with a replica of every group.

    Messages from or to a node in `cut_off` are dropped. `unflushed_max` limits how many entries each node applies,
    because nothing is flushed here.
    """

    def __init__(self, nodes: int = 3, unflushed_max: Mapping[str, int] | None = None) -> None:
        self._unflushed_max = unflushed_max or {}
        self.clock = ManualClock()
        self.gateways: dict[str, Gateway] = {}
        """The open gateways, by node."""
        self._is_settling = False
        self.cut_off: set[str] = set()
        self.nodes = {f"n{number}": self._groups(number, nodes) for number in range(1, nodes + 1)}

    def _groups(self, node: int, nodes: int) -> dict[int, Group]:
        return {group: self._group(group, node, nodes) for group in SHARDS}

    def _group(self, group: int, node: int, nodes: int) -> Group:
        members = {10 * group + number: f"n{number}" for number in range(1, nodes + 1)}
        replica = Replica(
            replica=10 * group + node,
            configuration=Configuration(1, members),
            config=CONFIG,
            random=Random(node),
            durable=Durable(NO_BALLOT, 0, ()),
            now=self.clock.now(),
        )
        host = _Host(self, f"n{node}")
        created = host.group = Group(
            group=group,
            shard=SHARDS[group],
            replica=replica,
            names=members,
            machine=Machine(DictBase(), EMPTY_STATE),
            replies=ReplyBuilder(cluster=CLUSTER, shard=SHARDS[group], node=f"n{node}", range_bytes_max=1 << 20),
            host=host,
            clock=self.clock,
            first_nonce=node << 32,
            wall=StoppedWall(),
            step_rows=500,
            unflushed_max=self._unflushed_max.get(f"n{node}", 1000),
        )
        return created

    def gateway(self, node: str) -> Gateway:
        """Return a new gateway for a node, without opening it."""
        return Gateway(node=node, limits=Limits(), clock=self.clock)

    def open_gateway(self, node: str) -> Gateway:
        """Open a gateway for a node. It executes calls immediately, as far as they can proceed."""
        gateway = self.gateway(node)
        self.gateways[node] = gateway
        connect(gateway, hosting(self.nodes[node]), self.clock)
        return gateway

    def settle(self) -> None:
        """Step every group and deliver its messages until all groups are idle."""
        self._is_settling = True
        while any(self.turn(node, group) for node, groups in self.nodes.items() for group in groups.values()):
            pass
        self._is_settling = False

    def wake(self) -> None:
        """Run the pending work of the groups immediately if a gateway is open."""
        if self.gateways and not self._is_settling:
            self.settle()

    def turn(self, node: str, group: Group) -> bool:
        """Step a node's group once, and return whether it had any work."""
        ready = group.step(self.clock.now())
        for send in (*ready.before_sync, *ready.after_sync):
            to = group.names[send.to]
            if to == node or not {to, node} & self.cut_off:
                self.nodes[to][group.id].receive(group.replica.id, send.message)
        group.finish(ready)
        return group.step_scans() or bool(ready)

    def elapse(self, seconds: float) -> None:
        """Advance the time in steps of one heartbeat interval."""
        for _ in range(round(seconds / CONFIG.heartbeat_s)):
            self.clock.advance(CONFIG.heartbeat_s)
            self.settle()

    def elect(self, node: str) -> None:
        """Make `node` the leader of every group."""
        for group in self.nodes[node].values():
            while group.leader_node is None:
                self.elapse(CONFIG.heartbeat_s)
            leader = self.nodes[group.leader_node][group.id]
            if leader is not group:
                assert leader.replica.transfer(group.replica.id, self.clock.now())
            self.settle()
            self.elapse(2 * CONFIG.heartbeat_s)
            assert group.replica.serving
