"""One replica of a group, on node n1. The test plays the other members, on n2 and n3."""

from collections.abc import Callable, Sequence
from random import Random
from typing import cast

from ostraka._util.clock import Clock
from ostraka_server.base.values import EMPTY_STATE, Ballot, Entry, MachineState, ReplicaId
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.responses import ReplyBuilder
from ostraka_server.replica.shard.budgets import ApplyBudget
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.parts import GroupHost, SharedParts
from ostraka_server.replica.shard.reads.read_index import ReadIndexMessage, ReadIndexRequest, ReadIndexResponse
from ostraka_server.replica.shard.running_clock import RunningClock
from ostraka_server.rules.epochs import Configuration
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.mvcc.rows import Base
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.paxos import Durable, PaxosConfig, Ready, Replica
from ostraka_server.rules.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatAck,
    Message,
    Prepare,
    PrePromise,
    Promise,
)
from tests.rigs.clocks import ManualClock, StoppedWall
from tests.server.rules.machine.bases import DictBase

CONFIG = PaxosConfig()
FIRST_NONCE = 100
REPLIES = ReplyBuilder(cluster=77, shard=1, node="n1", range_bytes_max=1000)


class RecordingHost:
    """A `GroupHost` that records the group's requests. A test can add behavior through the `on_*` callbacks."""

    def __init__(self) -> None:
        self.read_index_sent: list[tuple[ReplicaId, ReadIndexMessage]] = []
        self.rerouted: list[Call] = []
        self.wakes = 0
        self.losses = self.splits = 0
        self.on_wake: Callable[[], object] = lambda: None
        self.on_send: Callable[[ReplicaId, ReadIndexMessage], object] = lambda to, message: None
        self.on_reroute: Callable[[Call], object] = lambda call: None

    def wake(self) -> None:
        self.wakes += 1
        self.on_wake()

    def send(self, to: ReplicaId, message: ReadIndexMessage) -> None:
        self.read_index_sent.append((to, message))
        self.on_send(to, message)

    def reroute(self, call: Call) -> None:
        self.rerouted.append(call)
        self.on_reroute(call)

    def on_store_lost(self) -> None:
        self.losses += 1

    def on_split(self) -> None:
        self.splits += 1


def peer(number: int) -> NodeRecord:
    """Return the node whose replica has this ID in every group."""
    return NodeRecord(number, number, f"n{number}")


def new_group(
    *,
    members: int = 3,
    number: int = 1,
    config: PaxosConfig = CONFIG,
    base: Base | None = None,
    unflushed_max: int = 1000,
    step_rows: int = 500,
    durable: Durable | None = None,
    base_slot: int = 0,
    now: Callable[[], float] = lambda: 0.0,
    clock: Clock | None = None,
    apply_budget: ApplyBudget | None = None,
    host: GroupHost | None = None,
    state: MachineState = EMPTY_STATE,
    replies: ReplyBuilder = REPLIES,
    node: int = 1,
    id_offset: int = 0,
    created_at: float = 0.0,
) -> Group:
    """Return the replica on node number `node` of a group with `members` nodes. Node N has the ID `id_offset` + N."""
    nodes = {id_offset + each: f"n{each}" for each in range(1, members + 1)}
    replica = Replica(
        replica=id_offset + node,
        configuration=Configuration(1, nodes),
        config=config,
        random=Random(node),
        durable=durable or Durable(),
        now=created_at,
    )
    clock = clock or ManualClock(now)
    shared = SharedParts(
        clock=clock,
        wall=StoppedWall(),
        running_clock=RunningClock(clock),
        unflushed_max=unflushed_max,
        step_rows=step_rows,
        # Only a driver renews a budget. On a real clock, the group would use it up, and stop applying entries.
        apply_budget=apply_budget or ApplyBudget(lambda: 0.0),
    )
    return Group(
        group=number,
        shard=number,
        replica=replica,
        names=nodes,
        machine=Machine(base or DictBase(), state, group=number),
        replies=replies,
        host=host or RecordingHost(),
        shared=shared,
        first_nonce=FIRST_NONCE,
        base=base_slot,
    )


class Script:
    """Steps a group as its driver would, with a disk that has no latency, and plays the replicas 2 and 3."""

    def __init__(self, group: Group | None = None) -> None:
        self.group = group or new_group(now=lambda: self.now)
        self.host = cast(RecordingHost, self.group._host)
        self.now = 0.0
        self.sent: list[Message] = []
        """The consensus messages that were sent to other replicas."""
        self.read_index_sent = self.host.read_index_sent
        """The read index messages that were sent, with their receivers."""
        self.rerouted = self.host.rerouted

    @property
    def ballot(self) -> Ballot:
        """The ballot that the replica has promised."""
        return self.group.replica.ballot

    def turn(self) -> Ready:
        """Run one iteration. The replica receives its own votes in the next one."""
        ready = self.group.stepper.step(self.now)
        for send in (*ready.before_sync, *ready.after_sync):
            if send.to == 1:
                self.group.stepper.receive(1, send.message)
            else:
                self.sent.append(send.message)
        self.group.stepper.finish(ready)
        self.group.calls.step_scans()
        return ready

    def expire(self, now: float) -> None:
        """Time out the calls whose deadline is at or before `now`."""
        cast(ManualClock, self.group._clock).run_timers(now)

    def hear(self, sender: int, message: Message) -> None:
        """Queue a message from another replica for the next iteration."""
        self.group.stepper.receive(sender, message)

    def elect(self, *accepted: Entry) -> None:
        """Elect the replica. The others promise, reporting the `accepted` entries, before its own promise counts."""
        self.now = max(self.now, self.group.replica.deadline)
        replica = self.group.replica
        self.turn()
        requested = Ballot(1, self.ballot.round + 1, 1)
        for other in replica.others:
            self.hear(other, PrePromise(requested, True, self.ballot, replica.decided_through))
        self.turn()
        for other in replica.others:
            self.hear(other, Promise(self.ballot, accepted, replica.decided_through))
        self.turn()
        assert replica.leads

    def lead(self, *, followers: Sequence[int] = (2,)) -> None:
        """Elect the replica, and decide its barrier."""
        self.elect()
        self.accept(followers)
        assert self.group.replica.serving

    def accept(self, followers: Sequence[int] = (2,)) -> None:
        """Make `followers` accept all proposals.

        This takes two iterations, because the replica's own vote arrives in the second.
        """
        self.turn()
        pending = range(self.group.replica.decided_through + 1, self.group.replica.decided_through + 100)
        for follower in followers:
            self.hear(follower, Accepted(self.ballot, tuple(pending)))
        self.turn()

    def acknowledge(self, followers: Sequence[int] = (2,)) -> None:
        """Make `followers` acknowledge the latest heartbeat."""
        nonce = max(m.nonce for m in self.sent if isinstance(m, Heartbeat))
        for follower in followers:
            self.hear(follower, HeartbeatAck(self.ballot, nonce, self.group.replica.decided_through))
        self.turn()

    def deposed(self) -> Ballot:
        """Make the replica promise a higher ballot to replica 2, and return that ballot."""
        ballot = Ballot(1, self.ballot.round + 1, 2)
        self.hear(2, Prepare(ballot, self.group.replica.decided_through + 1))
        self.turn()
        assert not self.group.leads
        return ballot

    def return_read_index(self, slot: int) -> None:
        """Make replica 2 respond to the latest request for a read index."""
        to, message = self.read_index_sent[-1]
        assert to == 2
        assert isinstance(message, ReadIndexRequest)
        self.group.stepper.receive_read_index(2, ReadIndexResponse(message.ballot, message.nonce, slot))

    def led_by_2(self, *payloads: bytes) -> None:
        """Make replica 2 the leader, and decide these payloads in the next undecided slots."""
        ballot = Ballot(1, self.ballot.round + 1, 2)
        first = self.group.replica.decided_through + 1
        entries = tuple(Entry(slot, ballot, payload) for slot, payload in enumerate(payloads, first))
        self.hear(2, Accept(ballot, entries, 0))
        self.turn()
        self.hear(2, Heartbeat(ballot, 1, first + len(payloads) - 1))
        self.turn()

    def proposed(self) -> list[Entry]:
        """Return every proposed entry, without duplicates."""
        entries = [entry for m in self.sent if isinstance(m, Accept) for entry in m.entries]
        return sorted(dict.fromkeys(entries))
