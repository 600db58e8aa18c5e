"""Where a cheap condition skips a step, the full step would have had the same effect, in every small state.

A state is reached by a short sequence of events, so each kind of pending work occurs never, once and several times.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from itertools import product

import pytest

from ostraka._util.batches import batches_by_size
from ostraka_server.base.values import Ballot, Entry
from ostraka_server.rules.epochs import Configuration, encode_seal
from ostraka_server.rules.paxos import Durable, PaxosConfig, Replica
from ostraka_server.rules.paxos import messages as m
from ostraka_server.rules.paxos.ready import Ready
from tests.server.rules.paxos.member import SteadyRandom
from tests.tiers import quick_and_deep

VOTERS = {1: "n1", 2: "n2", 3: "n3"}
LEARNER = 4
CONFIG = PaxosConfig(window_entries=2, accept_bytes=2)
FORMER = Ballot(1, 1, 3)
LEADER = Ballot(1, 2, 2)
"""The ballots of the leaders that replica 1 follows."""

at_each_depth = pytest.mark.parametrize("depth", quick_and_deep([2], [3]))


class Node:
    """Replica 1, its time, and a driver whose syncs are instantaneous."""

    def __init__(self) -> None:
        self.now = 0.0
        self.replica = Replica(
            replica=1,
            configuration=Configuration(1, VOTERS),
            config=CONFIG,
            random=SteadyRandom(0.0),
            durable=Durable(),
            now=self.now,
        )
        self.replica.set_peers([*VOTERS, LEARNER])

    def step(self, sender: int, message: m.Message) -> None:
        self.replica.step(sender, message, self.now)

    def iterate(self) -> None:
        while ready := self.replica.ready():
            self.replica.synced(ready.promise)
            for send in ready.after_sync:
                if send.to == self.replica.id:
                    self.step(send.to, send.message)

    def wait(self, seconds: float) -> None:
        self.now += seconds


def new_leader() -> Node:
    """Return a leader whose barrier is not decided."""
    node = Node()
    node.replica.campaign_now(node.now)
    node.iterate()
    node.step(2, m.Promise(node.replica.ballot, (), 0))
    node.iterate()
    assert node.replica.leads and not node.replica.serving
    return node


def serving_leader() -> Node:
    node = new_leader()
    decide_oldest(node)
    acknowledge(node)
    assert node.replica.serving
    return node


def decide_oldest(node: Node) -> None:
    node.iterate()
    node.step(2, m.Accepted(node.replica.ballot, (node.replica.decided_through + 1,)))
    node.iterate()


def acknowledge(node: Node) -> None:
    node.iterate()
    if leadership := node.replica.leadership:
        node.step(2, m.HeartbeatAck(leadership.ballot, leadership.nonce, leadership.decided_through))
    node.iterate()


def yield_leadership(node: Node) -> None:
    if leadership := node.replica.leadership:
        leadership.yield_leadership(VOTERS)


LEADER_EVENTS: dict[str, Callable[[Node], object]] = {
    "propose": lambda node: node.replica.propose(b"a", node.now),
    "seal": lambda node: node.replica.propose(encode_seal(1, VOTERS), node.now),
    "read": lambda node: node.replica.read(7, node.now),
    "transfer": lambda node: node.replica.transfer(2, node.now),
    "yield": yield_leadership,
    "pause": lambda node: node.replica.pause_proposals(True),
    "iterate": Node.iterate,
    "decide": decide_oldest,
    "acknowledge": acknowledge,
    "wait": lambda node: node.wait(CONFIG.heartbeat_s),
    "silence": lambda node: node.wait(CONFIG.election_timeout_s + 0.001),
}


def receives(sender: int, message: m.Message) -> Callable[[Node], None]:
    """Return an event that includes its iteration, because the driver offers no shortcut to a busy follower."""

    def event(node: Node) -> None:
        node.step(sender, message)
        node.iterate()

    return event


def time_out(node: Node) -> None:
    node.now = max(node.now, node.replica.deadline)
    node.replica.tick(node.now)
    node.iterate()


FOLLOWER_EVENTS: dict[str, Callable[[Node], object]] = {
    "orphan": receives(3, m.Accept(FORMER, (Entry(1, FORMER, b"o"),), 0)),
    "slot 1": receives(2, m.Accept(LEADER, (Entry(1, LEADER, b"a"),), 0)),
    "slot 2": receives(2, m.Accept(LEADER, (Entry(2, LEADER, b"b"),), 0)),
    **{f"{slot} decided": receives(2, m.Heartbeat(LEADER, 1, slot)) for slot in range(3)},
    "prepare": receives(3, m.Prepare(Ballot(1, 3, 3), 1)),
    "time out": time_out,
}

type State = Callable[[], Node]
"""Creates a new node in one state."""


def states(starts: list[State], events: dict[str, Callable[[Node], object]], depth: int) -> Iterator[tuple[str, State]]:
    """Yield the states that up to `depth` events reach, each with its description."""
    sequences = (names for length in range(depth + 1) for names in product(events, repeat=length))
    for start, names in product(starts, sequences):

        def create(start=start, names=names) -> Node:
            node = start()
            for name in names:
                events[name](node)
            return node

        yield f"{start.__name__} after {names}", create


def leaders(depth: int) -> Iterator[tuple[str, State]]:
    return states([new_leader, serving_leader], LEADER_EVENTS, depth)


UNCOMPARED = {
    "_acknowledged",  # The nonce of an idle acknowledgement is older than every future round of reads.
    "config",
}


def contents(value: object) -> object:
    """Return all the data in an object, in a form that can be compared."""
    if isinstance(value, list | deque):
        return [contents(each) for each in value]
    if isinstance(value, dict):
        return {key: contents(each) for key, each in value.items()}
    if callable(value):
        return None
    if not type(value).__module__.startswith("ostraka") or isinstance(value, tuple):
        return None if isinstance(value, SteadyRandom) else value
    names = [field.name for field in fields(value)] if is_dataclass(value) else vars(value)
    return {name: contents(getattr(value, name)) for name in names if name not in UNCOMPARED}


def outcome(node: Node, *sent: m.Send) -> object:
    """Return the output of a node's next iteration after the messages of a shortcut, and its state."""
    ready = node.replica.ready()
    ready.before_sync[:0] = sent
    return contents(ready), contents(node.replica)


@at_each_depth
def test_idle_heartbeats_equal_a_tick(depth: int) -> None:
    taken = 0
    for description, create in leaders(depth):
        short = create()
        short.wait(CONFIG.heartbeat_s)
        if sent := short.replica.idle_heartbeats(short.now, short.now + CONFIG.heartbeat_s):
            taken += 1
            full = create()
            full.wait(CONFIG.heartbeat_s)
            full.replica.tick(full.now)
            assert outcome(short, *sent) == outcome(full), description
            assert not create().replica.ready(), f"{description} needs an iteration"
    assert taken


@pytest.mark.deep
@at_each_depth
def test_an_idle_acknowledgement_equals_a_step(depth: int) -> None:
    taken = 0
    for description, create in leaders(depth):
        short = create()
        leadership = short.replica.leadership
        if leadership is None:
            continue

        last_slot = leadership.next_slot - 1
        for sender, orphan in (2, 0), (2, last_slot), (2, last_slot + 1), (2, last_slot + 2), (LEARNER, last_slot + 1):
            ack = m.HeartbeatAck(leadership.ballot, leadership.nonce, leadership.decided_through, last_orphan=orphan)
            if short.replica.receive_idle_ack(sender, ack, short.now):
                taken += 1
                full = create()
                full.step(sender, ack)
                assert outcome(short) == outcome(full), (description, ack)
                short = create()
    assert taken


@pytest.mark.deep
@at_each_depth
def test_an_idle_heartbeat_equals_a_step(depth: int) -> None:
    taken = 0
    for description, create in states([Node], FOLLOWER_EVENTS, depth):
        for ballot, decided, unapplied in product((FORMER, LEADER), range(3), range(2)):
            heartbeat = m.Heartbeat(ballot, 9, decided, unapplied)
            short = create()
            short.wait(CONFIG.heartbeat_s)
            if ack := short.replica.receive_idle_heartbeat(ballot.replica, heartbeat, short.now):
                taken += 1
                full = create()
                full.wait(CONFIG.heartbeat_s)
                full.step(ballot.replica, heartbeat)
                assert outcome(short, m.Send(ballot.replica, ack)) == outcome(full), (description, heartbeat)
    assert taken


@at_each_depth
def test_a_leader_has_room_exactly_if_it_may_seal_and_is_neither_paused_nor_full(depth: int) -> None:
    for description, create in leaders(depth):
        if leadership := create().replica.leadership:
            is_full = len(leadership.pending) >= CONFIG.window_entries
            expected = leadership.may_seal and not leadership.is_paused and not is_full
            assert leadership.has_room == expected, description


@pytest.mark.parametrize("count", range(4))
def test_the_proposals_of_an_iteration_are_divided_like_any_batch(count: int) -> None:
    for sizes in product(range(CONFIG.accept_bytes + 2), repeat=count):
        node = serving_leader()
        ready = Ready()
        for size in sizes:
            node.replica.leadership.propose(bytes(size), node.now, ready)
        node.replica.leadership.flush(ready)

        sent = [[len(entry.payload) for entry in send.message.entries] for send in ready.before_sync if send.to == 2]
        assert sent == [list(batch) for batch in batches_by_size(sizes, int, CONFIG.accept_bytes)], sizes


def test_an_iteration_is_skipped_only_if_it_has_no_output_at_all() -> None:
    assert not Ready()
    for field in fields(Ready):
        ready = Ready()
        setattr(ready, field.name, LEADER if field.name == "promise" else [object()])
        assert ready, field.name
        assert ready.must_sync() == (field.name in ("promise", "entries", "learned")), field.name
