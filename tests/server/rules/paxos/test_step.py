"""Tests that `step` keeps its invariants for any well-typed message from any sender.

Valid responses to the replica's own messages are mixed in, so that runs reach campaigns and leaderships.
"""

from dataclasses import dataclass, field, replace

from hypothesis import given, settings
from hypothesis import strategies as st

from ostraka_server.base.values import NO_BALLOT, Ballot, Entry
from ostraka_server.rules.epochs import Configuration, encode_seal
from ostraka_server.rules.paxos import Durable, PaxosConfig, Ready, Replica
from ostraka_server.rules.paxos.messages import (
    Accept,
    Accepted,
    Decided,
    Fetch,
    Heartbeat,
    HeartbeatAck,
    Message,
    Nack,
    Prepare,
    PrePrepare,
    PrePromise,
    Probe,
    Progress,
    Promise,
    Send,
    TakeOver,
)
from tests.server.rules.paxos.member import SteadyRandom
from tests.tiers import scaled

ME = 1
MEMBERS = (1, 2, 3)
ABSURD = (-(1 << 70), -1, 1 << 31, 1 << 62, (1 << 64) - 1, 1 << 70)

numbers = st.integers(0, 6) | st.sampled_from(ABSURD)
ballots = st.builds(Ballot, st.sampled_from((1, 1, 1, 1, 0, 2)), numbers, st.sampled_from((1, 2, 3, 9)))
payloads = st.sampled_from((b"", b"a", b"b", encode_seal(1, {2: "n2"})))
entries = st.lists(st.builds(Entry, numbers, ballots, payloads), max_size=4).map(tuple)
runs = st.builds(
    lambda first, ballot, of: tuple(Entry(first + place, ballot, payload) for place, payload in enumerate(of)),
    st.integers(1, 4),
    ballots,
    st.lists(payloads, min_size=1, max_size=4),
)
"""Consecutive entries, as correct replicas send them."""

messages: st.SearchStrategy[Message] = st.one_of(
    st.builds(PrePrepare, ballots, numbers),
    st.builds(PrePromise, ballots, st.booleans(), ballots, numbers),
    st.builds(Prepare, ballots, numbers),
    st.builds(Promise, ballots, entries | runs, numbers),
    st.builds(Accept, ballots, entries, numbers),
    st.builds(lambda run, through: Accept(run[0].ballot, run, through), runs, numbers),
    st.builds(Accepted, ballots, st.lists(numbers, max_size=4).map(tuple)),
    st.builds(Nack, ballots, ballots),
    st.builds(Heartbeat, ballots, numbers, numbers),
    st.builds(HeartbeatAck, ballots, numbers, numbers),
    st.builds(Fetch, ballots, numbers),
    st.builds(Decided, ballots, numbers, entries, numbers),
    st.builds(lambda run, through: Decided(run[0].ballot, run[0].slot, run, through), runs, numbers),
    st.builds(TakeOver, ballots),
    st.builds(Probe, ballots, numbers),
    st.builds(Progress, ballots, numbers, entries | runs),
)
arrivals = st.tuples(st.sampled_from((0.0, 0.1, 0.2, 1.5)), st.sampled_from((2, 3, 9)), st.booleans(), messages)
"""Tuples of a delay in seconds, a sender, whether it sends valid responses, and the message to send otherwise."""


def valid_response(message: Message) -> Message | None:
    """Return the response of a correct follower with an empty log."""
    ballot = message.ballot
    match message:
        case PrePrepare():
            return PrePromise(ballot, True, NO_BALLOT, 0)
        case Prepare():
            return Promise(ballot, (), 0)
        case Accept():
            return Accepted(ballot, tuple(entry.slot for entry in message.entries))
        case Heartbeat():
            return HeartbeatAck(ballot, message.nonce, message.decided_through)
        case Fetch():
            return Decided(ballot, message.first, (Entry(message.first, ballot, b"a"),), message.first)
    return None


@dataclass
class Watched:
    """A replica whose invariants are checked, and whose messages to itself are delivered."""

    replica: Replica
    now: float = 0.0
    promised: Ballot = NO_BALLOT
    applied: int = 0
    sent: list[Send] = field(default_factory=list)
    """The messages of the last iteration that sent any to other replicas."""

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.replica.tick(self.now)
        self.execute_ready()

    def step(self, sender: int, message: Message) -> None:
        self.replica.step(sender, message, self.now)
        self.execute_ready()

    def respond(self, sender: int) -> None:
        for send in self.sent:
            response = valid_response(send.message)
            if send.to == sender and response is not None:
                self.step(sender, response)

    def use(self) -> None:
        """Submit a proposal and a read, as clients would."""
        self.replica.propose(b"mine", self.now)
        self.replica.read(7, self.now)
        self.execute_ready()

    def execute_ready(self) -> None:
        ready = self.replica.ready()
        self._watch(ready)
        sends = ready.before_sync + ready.after_sync
        self.sent = [send for send in sends if send.to != ME] or self.sent
        for send in ready.after_sync:
            if send.to == ME:
                self.step(ME, send.message)

    def _watch(self, ready: Ready) -> None:
        assert self.replica.ballot >= self.promised, "P1: the promise decreased"
        assert all(entry.ballot <= self.replica.ballot for entry in ready.entries), "P2: accepted above the promise"
        slots = [entry.slot for entry in ready.decided]
        assert slots == list(range(self.applied + 1, self.applied + 1 + len(slots))), "P6: a gap"
        assert all(send.to != ME for send in ready.before_sync), "a message to itself before the sync"
        self.promised = self.replica.ballot
        self.applied += len(slots)


def watched() -> Watched:
    config, random = PaxosConfig(window_entries=2), SteadyRandom(0.0)
    return Watched(
        Replica(
            replica=ME,
            configuration=Configuration(1, dict.fromkeys(MEMBERS, "")),
            config=config,
            random=random,
            durable=Durable(),
            now=0.0,
        )
    )


@settings(max_examples=scaled(300))
@given(st.lists(arrivals, max_size=40))
def test_no_message_violates_an_invariant(arriving: list[tuple[float, int, bool, Message]]) -> None:
    replica = watched()
    for seconds, sender, responds, message in arriving:
        replica.pass_time(seconds)
        if responds:
            replica.respond(sender)
        else:
            replica.step(sender, message)
        replica.use()


@given(st.sampled_from((2, 3)), messages)
def test_a_message_of_a_later_epoch_gets_no_vote_and_no_response(sender: int, message: Message) -> None:
    replica = watched().replica
    other = replace(message, ballot=Ballot(2, 5, sender))
    replica.step(sender, other, now=0.1)
    ready = replica.ready()
    assert not (ready.before_sync or ready.after_sync or ready.entries or ready.learned or ready.decided)
    assert (replica.epoch, replica.ballot.round) == (1, 0)


@given(messages)
def test_messages_from_an_unknown_replica_are_ignored(message: Message) -> None:
    replica = watched().replica
    replica.step(9, message, now=0.1)
    assert not replica.ready() and replica.ignored == {"unlisted sender": 1}
