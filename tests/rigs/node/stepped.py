"""A single-node cluster with its gateway. It executes calls immediately, and its shards can be split."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from math import inf
from random import Random

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.responses import ReplyBuilder
from ostraka_server.config import Limits
from ostraka_server.epochs import Configuration
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SHARDS
from ostraka_server.levels import HIGHEST
from ostraka_server.machine import Machine
from ostraka_server.paxos import Durable, PaxosConfig, Replica
from ostraka_server.shard.group import Group
from tests.machine.bases import DictBase
from tests.rigs.node.base import connect, hosting
from tests.shard.script import RecordingHost, Script, ScriptClock, StoppedWall

ELECTED_S = 10.0
"""The groups' time when the test's clock starts. By then, a sole replica has started its election."""


class _Host(RecordingHost):
    """The `GroupHost` of one of the node's groups."""

    def __init__(self, node: LoneNode) -> None:
        super().__init__()
        self.group: Group
        self._node = node
        self.on_wake = node.settle
        self.on_reroute = lambda call: node.gateway.reroute(self.group.id, call)


class LoneNode:
    """A node that leads the system group and every shard. Initially, one shard has all keys."""

    def __init__(self, clock: Clock, limits: Limits | None = None, *, level: int = HIGHEST) -> None:
        """Create the groups at the feature level `level`."""
        self.groups: dict[int, Group] = {}
        self.on_split: Callable[[Group], object] = lambda group: None
        """Called with the new shard's group, once it leads."""
        self._clock = clock
        self._bases: dict[int, DictBase] = {}
        self._scripts: dict[int, Script] = {}
        self._is_settling = self._is_awake = False
        self._limits = limits or Limits()
        self.gateway = Gateway(node="n1", limits=self._limits, clock=clock)
        for number in SHARDS:
            self._add(number, DictBase(), level)
        self.local = hosting(self.groups)
        connect(self.gateway, self.local, clock)

    def submit(self, command: Command, timeout_ms: int = 0, *, forwarded: bool = False) -> list[Reply]:
        """Submit a command, and return the list that receives its reply."""
        replies: list[Reply] = []
        self.gateway.submit(command.SerializeToString(), timeout_ms, replies.append, forwarded=forwarded)
        return replies

    def split(self, *keys: bytes) -> None:
        """Split off a shard at each of these keys. The new shards get consecutive numbers."""
        for key in keys:
            parent = self.groups[self.local.table.layout.shard_of(key).group]
            assert parent.proposer.split(max(self.groups) + 1, key)

    def _now(self) -> float:
        return self._clock.now() + ELECTED_S

    def flush(self, number: int) -> None:
        """Write all applied changes of a group to its store."""
        delta = self.groups[number].machine.begin_flush()
        if delta is not None:
            self._bases[number].write(delta)
            self.groups[number].machine.end_flush()

    def settle(self) -> None:
        """Step the groups until all are idle, and start the shards that were split off."""
        self._is_awake = True
        if self._is_settling:
            return
        self._is_settling = True
        while self._is_awake:
            self._is_awake = False
            while any(self._turn(number) for number in list(self.groups)):
                pass
        self._is_settling = False

    def _turn(self, number: int) -> bool:
        """Step a group once, and return whether it had any work."""
        group = self.groups[number]
        script = self._scripts[number]
        due = group.proposer.writes.due  # Skip the batching delay.
        script.now = self._now() if due == inf else max(self._now(), due)
        had_work = bool(script.turn()) or group.step_scans()
        if group.applier.is_paused_at_split:
            self._begin(group)
        return had_work

    def _begin(self, parent: Group) -> None:
        """Start the shard that was just split off, with its initial state."""
        self.flush(parent.id)
        number = parent.machine.key_range.children[-1].group
        child = self._add(number, deepcopy(self._bases[parent.id]), parent.machine.level)
        parent.applier.resume_after_split()
        self.local.refresh()
        self.on_split(child)

    def _add(self, number: int, base: DictBase, level: int) -> Group:
        """Create a group, and make its replica the leader."""
        host, slot, shard = _Host(self), base.state.applied_slot, SHARDS.get(number, number)
        replica = Replica(
            replica=1,
            configuration=Configuration(1, {1: "n1"}),
            config=PaxosConfig(),
            random=Random(1),
            durable=Durable(decided_through=slot),
            now=0.0,
        )
        group = Group(
            group=number,
            shard=shard,
            replica=replica,
            names={1: "n1"},
            machine=Machine(base, base.state, group=number),
            replies=ReplyBuilder(
                cluster=77, shard=shard, node="n1", range_bytes_max=self._limits.range_response_bytes_max
            ),
            host=host,
            clock=ScriptClock(self._now),
            first_nonce=1,
            wall=StoppedWall(),
            unflushed_max=1000,
            step_rows=500,
            base=slot,
        )
        host.group = self.groups[number] = group
        self._bases[number] = base
        script = self._scripts[number] = Script(group)
        due = group.proposer.writes.due  # Skip the batching delay.
        script.now = self._now() if due == inf else max(self._now(), due)
        while not replica.serving:
            script.turn()
        if group.machine.level < level:
            group.proposer.raise_level(level)
            while script.turn():
                pass
        return group
