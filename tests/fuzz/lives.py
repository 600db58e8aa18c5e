"""Short runs (lives) of three replicas, one of which receives messages that a correct group would never send.

There are three kinds of life, with different guarantees (see DESIGN.md):

- strangers: Messages from unlisted ids or invalid epochs, and malformed bytes, change nothing. A member's message of a
  later epoch may start a fetch, but changes no promise, vote or decision.
- replays: Genuine messages arrive late, repeatedly and out of order. The replicas still agree.
- lies: Members send edited or invented messages. Every replica keeps its own promises, and none crashes.
"""

import pickle
from collections.abc import Callable, Collection
from enum import Enum
from random import Random
from unittest.mock import patch

from ostraka_server.replica.driver import codec
from ostraka_server.replica.driver.codec import MalformedMessage
from ostraka_server.rules.paxos.messages import Message
from ostraka_server.wire import replica_pb2
from tests.fuzz.bounds import bounded_time
from tests.fuzz.edits import STRANGER, edited
from tests.fuzz.shapes import fill
from tests.fuzz.trio import EPOCH, GROUP, MEMBERS, ReplicaHost, Trio

VICTIM, *OTHERS = MEMBERS
HOSTILE_MESSAGES = 100
"""The number of hostile messages in a life."""

_NO_FIELD = b"\x07"
"""A tag with a wire type that does not exist, so it cannot begin a field of any message."""

REMEMBERED = 60
"""The number of recent genuine messages that can be replayed."""


class Kind(Enum):
    STRANGERS = "strangers"
    REPLAYS = "replays"
    LIES = "lies"


def kind_of(life: int) -> Kind:
    """Return the kind of a life. Half of all lives are of the kind `lies`."""
    return (Kind.LIES, Kind.STRANGERS, Kind.LIES, Kind.REPLAYS)[life % 4]


class Life:
    """One run, determined by its seed and number. `hostile` holds the encoded hostile messages sent so far."""

    def __init__(self, seed: int, life: int) -> None:
        self.kind = kind_of(life)
        self.hostile: list[bytes] = []
        self._name = f"{seed} {life}"
        self._random = Random(self._name)
        self._trio = Trio(self._random)
        self._received: list[bytes] = []

    @property
    def victim(self) -> ReplicaHost:
        return self._trio.hosts[VICTIM]

    def run(self, only: Collection[object] | None = None) -> None:
        """Run the life, with only the hostile messages whose numbers are in `only` if it is given.

        Raises AssertionError for a violated invariant, and passes on any exception from the replicas.
        """
        self._trio.elect()
        while not self._received:
            self._run_event()
        for number in range(HOSTILE_MESSAGES):
            for _ in range(self._random.choice((0, 1, 2, 4))):
                self._run_event()
            random = Random(f"{self._name} {number}")
            if only is None or number in only:
                with bounded_time():
                    self._send_hostile(random)
            if random.random() < 0.01:
                self.victim.restart(self._trio.now)
            if self.kind is not Kind.LIES:
                self._trio.check_agreement()

    def _run_event(self) -> None:
        self._received += [data for receiver, data in self._trio.in_flight if receiver == VICTIM]
        del self._received[:-REMEMBERED]
        self._trio.run_event()

    def _send_hostile(self, random: Random) -> None:
        data = _HOSTILE[self.kind](self, random)
        self.hostile.append(data)
        if self.kind is Kind.STRANGERS:
            state = _votes if _is_from_later_epoch(data) else _state
            before = state(self.victim)
            self._deliver(data)
            assert state(self.victim) == before, "something changed"
        else:
            self._deliver(data)

    def _deliver(self, data: bytes) -> None:
        try:
            self._trio.deliver(VICTIM, data)
        except MalformedMessage:
            assert self.kind is not Kind.REPLAYS, "a genuine message is malformed"

    def _genuine(self, random: Random) -> bytes:
        return random.choice(self._received)

    def _stranger(self, random: Random) -> bytes:
        choice = random.random()
        if choice < 0.3:
            return self._genuine(random) + _NO_FIELD + random.randbytes(random.randrange(9))
        message = replica_pb2.Message.FromString(self._genuine(random) if choice < 0.8 else _made_up(random))
        if choice < 0.6:
            message.sender = random.choice((STRANGER, 0, 2**64 - 1))
        else:
            message.ballot.epoch = random.choice((0, EPOCH + 1, 2**32 - 1))
        return message.SerializeToString()

    def _lie(self, random: Random) -> bytes:
        if random.random() < 0.2:
            return _made_up(random)
        _, sender, _, message = codec.decode(self._intercepted(random))
        assert isinstance(message, Message)
        return codec.encode(GROUP, random.choice((sender, *OTHERS)), VICTIM, edited(message, random))

    def _intercepted(self, random: Random) -> bytes:
        """Choose a genuine message, preferably one in flight, because the victim is waiting for it."""
        coming = [data for receiver, data in self._trio.in_flight if receiver == VICTIM]
        return random.choice(coming if coming and random.random() < 0.7 else self._received)


def _made_up(random: Random) -> bytes:
    """Return a random message from a member to the victim."""
    message = replica_pb2.Message()
    fill(message, random)
    message.group, message.sender, message.receiver = GROUP, random.choice(OTHERS), VICTIM
    if random.random() < 0.9:
        message.ballot.epoch, message.ballot.replica = EPOCH, message.sender
    if random.random() < 0.8:
        message.ballot.round = random.randrange(12)
    return message.SerializeToString()


def _state(host: ReplicaHost) -> bytes:
    """Return the entire state of a replica, except for its counters of ignored messages."""
    with patch.object(host.replica, "ignored", None):
        return pickle.dumps(host.replica)


def _votes(host: ReplicaHost) -> bytes:
    """Return a replica's epoch, promise, accepted entries and decided prefix."""
    return pickle.dumps((host.replica.epoch, host.replica.acceptor))


def _is_from_later_epoch(data: bytes) -> bool:
    """Return whether a member claims a later epoch. The victim may then step down and fetch, but must not vote."""
    try:
        _, sender, _, message = codec.decode(data)
    except MalformedMessage:
        return False
    return sender in OTHERS and message.ballot.epoch > EPOCH


_HOSTILE: dict[Kind, Callable[[Life, Random], bytes]] = {
    Kind.STRANGERS: Life._stranger,
    Kind.REPLAYS: Life._genuine,
    Kind.LIES: Life._lie,
}
