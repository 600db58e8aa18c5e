"""A running driver of one group, over fakes that record its actions."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.driver import codec
from ostraka_server.replica.driver.driver import Driver
from ostraka_server.replica.shard.checkpoint.catching_up import CatchingUp
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.snapshots.messages import SnapshotMessage
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import VirtualClock, turns
from tests.rigs.node.disk import InlineRunner
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import new_group, peer
from tests.server.rules.machine.bases import DictBase

LEADER = Ballot(1, 5, 2)
"""The ballot of replica 2, on n2."""


class RecordingLog:
    """A log that records every call. `flush` fails on demand."""

    def __init__(self, done: list[str]) -> None:
        self._done = done
        self.entries: dict[int, Entry] = {}
        self.failure: Exception | None = None
        self.reads: list[tuple[int, int, int]] = []

    def promise(self, group: int, ballot: Ballot) -> None:
        self._done.append("promise")

    def accept(self, group: int, slot: int, ballot: Ballot, payload: bytes) -> None:
        self._done.append(f"accept {slot}")
        self.entries[slot] = Entry(slot, ballot, payload)

    def decided(self, group: int, through: int) -> None:
        self._done.append(f"decided {through}")

    def flush(self) -> None:
        self._done.append("flush")
        if self.failure is not None:
            raise self.failure

    def read(self, group: int, first: int, through: int, max_bytes: int) -> Sequence[Entry]:
        self.reads.append((first, through, max_bytes))
        return [self.entries[slot] for slot in range(first, through + 1) if slot in self.entries]

    def truncate(self, group: int, base: int) -> None:
        self._done.append(f"truncate {base}")


class RecordingHostedGroup:
    """A hosted group with a flusher, which records the snapshot operations that the driver requests."""

    def __init__(self, group: Group, flusher: Flusher, done: list[str]) -> None:
        self.group = group
        self.catching_up = CatchingUp(group._clock, lambda: True)
        self._flusher = flusher
        self._done = done

    def on_applied(self) -> None:
        self._flusher.on_applied()

    def receive_snapshot_message(self, sender: int, message: SnapshotMessage) -> None:
        self._done.append(f"take {type(message).__name__} of {sender}")

    def offer_snapshot(self, to: int, ballot: Ballot) -> None:
        self._done.append(f"offer to {to}")


class RecordingTransport:
    """A transport that decodes and records the messages that are sent."""

    def __init__(self, done: list[str]) -> None:
        self._done = done
        self.sent: list[tuple[str, codec.ReplicaMessage]] = []
        self.before_each: Callable[[], object] = lambda: None

    def send(self, node: str, messages: Sequence[bytes], lanes: Sequence[int | None]) -> tuple[()]:
        self.before_each()
        for data in messages:
            *_, message = codec.decode(data)
            self._done.append(f"send {type(message).__name__}")
            self.sent.append((node, message))
        return ()

    def last_queued_at(self, node: str, lane: int) -> float:
        return float("-inf")


class DriverRig:
    """A running driver of one or more groups on n1."""

    def __init__(self, clock: VirtualClock, *groups: Group) -> None:
        self.clock = clock
        self.done: list[str] = []
        self.log, self.runner = RecordingLog(self.done), InlineRunner(lambda: self.done.append("synced"))
        self.transport = RecordingTransport(self.done)
        self.driver = Driver(log=self.log, log_runner=self.runner, transport=self.transport, clock=clock)
        self.groups = groups or (new_group(clock=clock),)
        self.rerouted: list[RecordedCall] = []
        for group in self.groups:
            host = cast(Any, group._host)
            group.applier._budget = self.driver.apply_budget  # The group was created before the driver.
            host.on_wake, host.on_reroute = partial(self.driver.wake, group), self.rerouted.append
            host.on_send = partial(self.driver.send, group)
            flusher = Flusher(group.applier, DictBase(), self.runner, clock, 1000.0, 1000)
            self.driver.add(RecordingHostedGroup(group, flusher, self.done))
        self.task = asyncio.create_task(self.driver.run())

    @property
    def group(self) -> Group:
        return self.groups[0]

    @property
    def turns(self) -> int:
        """The number of completed iterations."""
        return sum(self.driver.iteration_seconds.counts)

    @property
    def ballot(self) -> Ballot:
        """The ballot that the first group's replica has promised."""
        return self.group.replica.ballot

    async def accepted(self, sender: int, slot: int) -> None:
        """Deliver the vote of replica `sender` for the proposal in `slot`."""
        await self.hear(sender, m.Accepted(self.ballot, (slot,)))

    async def hear(self, sender: int, *messages: m.Message, group: int = 1) -> None:
        self.driver.receive(peer(sender), [codec.encode(group, sender, 1, message) for message in messages])
        await turns()

    async def follow(self, *payloads: bytes) -> None:
        """Make replica 2 propose these payloads as the leader."""
        first = self.group.replica.decided_through + 1
        entries = tuple(Entry(slot, LEADER, payload) for slot, payload in enumerate(payloads, first))
        await self.hear(2, m.Accept(LEADER, entries, 0))

    async def lead(self) -> None:
        """Elect the replica, and decide its barrier."""
        await self.clock.sleep(self.group.replica.config.election_timeout_s * 2)
        await self.hear(2, m.PrePromise(Ballot(1, 1, 1), True, self.ballot, 0))
        await self.hear(2, m.Promise(self.ballot, (), 0))
        await self.accepted(2, 1)
        assert self.group.replica.serving

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)
