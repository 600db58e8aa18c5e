"""Nodes whose real groups run without a driver, log or network, so that a call needs no event loop.

`SteppedNode` is the only member of its cluster, and executes each call immediately. In a `ScriptedNode`, the test
plays the other replicas. A `Cluster` connects the replicas of several nodes to each other.
"""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from math import inf

import pytest

from ostraka._util.clock import Clock
from ostraka_server.base.config import Limits
from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Ballot
from ostraka_server.replica.calls.responses import ReplyBuilder
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.executor import Shortage
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.routing import SHARDS
from ostraka_server.rules.paxos import Durable, PaxosConfig
from ostraka_server.rules.paxos.messages import Heartbeat
from tests.rigs.clocks import ManualClock, VirtualClock
from tests.rigs.node.base import Node, connect, executor_for, hosting
from tests.server.replica.shard.script import RecordingHost, Script, new_group
from tests.server.rules.machine.bases import DictBase

LIMITS = Limits(calls_in_flight_max=3, default_timeout_ms=2000, timeout_ms_max=4000)
"""The limits of a `ScriptedNode`, which are low enough for a test to reach."""
CLUSTER = 0xC1
PAXOS = PaxosConfig(heartbeat_s=0.1, election_timeout_s=1.0)
ELECTED_S = 10.0
"""The age of a new group. By then, a sole replica has started its election."""


class SteppedNode(Node):
    """A node that leads the system group and every shard. Initially, one shard has all keys."""

    def __init__(
        self, clock: Clock, limits: Limits | None = None, *, level: int = HIGHEST, has_timers: bool = False
    ) -> None:
        """Create the groups at the feature level `level`. With `has_timers`, their own timers run on `clock`."""
        super().__init__(clock, limits)
        self._has_timers = has_timers
        self.groups: dict[int, Group] = {}
        self.on_split: Callable[[Group], object] = lambda group: None
        """Called with the new shard's group, once it leads."""
        self._bases: dict[int, DictBase] = {}
        self._scripts: dict[int, Script] = {}
        self._is_settling = self._is_awake = False
        for number in SHARDS:
            self._add(number, DictBase(), level)
        self.open_gateway(hosting(self.groups))

    def split(self, *keys: bytes) -> None:
        """Split off a shard at each of these keys. The new shards get consecutive numbers."""
        for key in keys:
            parent = self.groups[self.local.table.layout.shard_of(key).group]
            assert parent.proposer.split(max(self.groups) + 1, key)

    def flush(self, number: int) -> None:
        """Write all applied changes of a group to its store."""
        delta = self.groups[number].machine.begin_flush()
        if delta is not None:
            self._bases[number].write(delta)
            self.groups[number].machine.end_flush()

    def settle(self) -> None:
        """Step the groups until all are idle, and start the shards that were split off."""
        self._is_awake = True
        if self._is_settling:  # A step has woken a group, and the outer call continues with it.
            return

        self._is_settling = True
        while self._is_awake:
            self._is_awake = False
            while any(self._step(number) for number in list(self.groups)):
                pass
        self._is_settling = False

    def _step(self, number: int) -> bool:
        """Step a group once, and return whether it had any work."""
        group = self.groups[number]
        script = self._scripts[number]
        due = group.proposer.writes.due  # Skip the batching delay.
        script.now = self.clock.now() if due == inf else max(self.clock.now(), due)

        had_work = bool(script.turn()) or group.calls.step_scans()
        if group.applier.is_paused_at_split:
            self._start_child(group)
        return had_work

    def _start_child(self, parent: Group) -> None:
        """Start the shard that was just split off, with its initial state."""
        self.flush(parent.id)
        number = parent.machine.key_range.children[-1].group
        child = self._add(number, deepcopy(self._bases[parent.id]), parent.machine.level)
        parent.applier.resume_after_split()
        self.local.refresh()
        self.on_split(child)

    def _add(self, number: int, base: DictBase, level: int) -> Group:
        """Create a group, and make its replica the leader."""
        host = RecordingHost()
        host.on_wake = self.settle
        host.on_reroute = partial(self.gateway.reroute, number)

        slot = base.state.applied_slot
        range_bytes_max = self.limits.range_response_bytes_max
        group = self.groups[number] = new_group(
            members=1,
            number=number,
            base=base,
            state=base.state,
            durable=Durable(decided_through=slot),
            base_slot=slot,
            now=self.clock.now,
            created_at=self.clock.now() - ELECTED_S,
            clock=self.clock if self._has_timers else None,
            host=host,
            replies=ReplyBuilder(cluster=77, shard=number, node="n1", range_bytes_max=range_bytes_max),
        )
        self._bases[number] = base
        # The group is stepped only on demand. Its clock for leases must not take the time in between for an outage.
        group.calls.waits._lease_clock._has_leases = lambda: False

        script = self._scripts[number] = Script(group)
        script.now = self.clock.now()
        while not group.replica.serving:
            script.turn()
        if group.machine.level < level:
            group.proposer.raise_level(level)
            while script.turn():
                pass
        return group


class ScriptedNode(Node):
    """A node with one of three replicas of the data shard. The test steps it, and plays the other two."""

    def __init__(self, clock: VirtualClock, *, opened: bool = True) -> None:
        super().__init__(clock, LIMITS)
        self.system = new_group(number=0)
        self.data = Script(new_group(number=1))
        self.shortage: Shortage | None = None
        """The shortage that applies to writes, if any."""
        self.data.host.on_reroute = partial(self.gateway.reroute, 1)
        self.local = hosting({0: self.system, 1: self.data.group})
        if opened:
            self.open_gateway(self.local, executor_for(self.local, lambda group: self.shortage))

    @property
    def wakes(self) -> int:
        """How often the data shard has asked to be stepped."""
        return self.data.host.wakes

    def led_by_2(self) -> None:
        """Deliver a heartbeat that makes n2 the leader."""
        self.data.hear(2, Heartbeat(Ballot(1, self.data.ballot.round + 1, 2), 1, 0))
        self.data.turn()


class Cluster:
    """The nodes n1, n2, ..., each with a replica of every group.

    Messages from or to a node in `cut_off` are dropped.
    """

    def __init__(self, nodes: int = 3) -> None:
        self.clock = ManualClock()
        self.gateways: dict[str, Gateway] = {}
        """The open gateways, by node."""
        self._is_settling = False
        self.cut_off: set[str] = set()
        self.nodes = {
            f"n{node}": {number: self._new_group(number, node, nodes) for number in SHARDS}
            for node in range(1, nodes + 1)
        }

    def _new_group(self, number: int, node: int, nodes: int) -> Group:
        name, host = f"n{node}", RecordingHost()
        host.on_wake = self._wake
        host.on_send = lambda to, message: pytest.fail("a Cluster does not deliver requests for a read index")
        host.on_reroute = lambda call: self.gateways[name].reroute(number, call)
        return new_group(
            members=nodes,
            number=number,
            config=PAXOS,
            clock=self.clock,
            host=host,
            replies=ReplyBuilder(cluster=CLUSTER, shard=number, node=name, range_bytes_max=1 << 20),
            node=node,
            id_offset=10 * number,
            created_at=self.clock.now(),
        )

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
        while any(self._step(node, group) for node, groups in self.nodes.items() for group in groups.values()):
            pass
        self._is_settling = False

    def _wake(self) -> None:
        """Run the pending work of the groups immediately if a gateway is open."""
        if self.gateways and not self._is_settling:
            self.settle()

    def _step(self, node: str, group: Group) -> bool:
        """Step a node's group once, and return whether it had any work."""
        ready = group.stepper.step(self.clock.now())
        for send in (*ready.before_sync, *ready.after_sync):
            to = group.names[send.to]
            is_connected = node not in self.cut_off and to not in self.cut_off
            if to == node or is_connected:
                self.nodes[to][group.id].stepper.receive(group.replica.id, send.message)
        group.stepper.finish(ready)
        return group.calls.step_scans() or bool(ready)

    def elapse(self, seconds: float) -> None:
        """Advance the time in steps of one heartbeat interval."""
        for _ in range(round(seconds / PAXOS.heartbeat_s)):
            self.clock.advance(PAXOS.heartbeat_s)
            self.settle()

    def elect(self, node: str) -> None:
        """Make `node` the leader of every group."""
        for group in self.nodes[node].values():
            while group.leader_node is None:
                self.elapse(PAXOS.heartbeat_s)
            leader = self.nodes[group.leader_node][group.id]
            if leader is not group:
                assert leader.replica.transfer(group.replica.id, self.clock.now())
            self.settle()
            self.elapse(2 * PAXOS.heartbeat_s)
            assert group.replica.serving
