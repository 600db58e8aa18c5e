"""The immutable messages that the replicas of a group exchange.

Each has a ballot, which includes the epoch. A request has the sender's ballot, and a response has the ballot of its
request. The group, sender and receiver are in the envelope (`Send`, and the arguments of `Replica.step`).
"""

from dataclasses import dataclass

from ostraka_server.base.values import Ballot, Entry, Faulty, ReplicaId


@dataclass(frozen=True, slots=True)
class PrePrepare:
    """A pre-vote request. It uses up no ballot, so only a node that can win proceeds to Prepare."""

    ballot: Ballot
    decided_through: int


@dataclass(frozen=True, slots=True)
class PrePromise:
    """The response to a PrePrepare. It includes the voter's promise and progress, which explain a rejection."""

    ballot: Ballot
    granted: bool
    promised: Ballot
    decided_through: int


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1a over every slot from `first` on. Sent once the sender's own promise is durable."""

    ballot: Ballot
    first: int


@dataclass(frozen=True, slots=True)
class Promise:
    """Phase 1b. It reports the sender's decided prefix, which the candidate must fetch, and the entries above it.

    For the slots in `faulty`, the sender accepted an entry that it can no longer read from its disk.
    """

    ballot: Ballot
    accepted: tuple[Entry, ...]
    decided_through: int
    faulty: tuple[Faulty, ...] = ()


@dataclass(frozen=True, slots=True)
class Accept:
    """Phase 2a. Every entry has the ballot of the message."""

    ballot: Ballot
    entries: tuple[Entry, ...]
    decided_through: int


@dataclass(frozen=True, slots=True)
class Accepted:
    """Phase 2b. The sender has made these slots durable under this ballot."""

    ballot: Ballot
    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Nack:
    """A rejection, because the sender has promised a higher ballot."""

    ballot: Ballot
    promised: Ballot


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Shows that the leader is alive. `nonce` is unique within the ballot, and is never reused for a new round."""

    ballot: Ballot
    nonce: int
    decided_through: int
    unapplied: int = 0
    """The number of decided entries that the leader has not applied (`lag.py`)."""


@dataclass(frozen=True, slots=True)
class HeartbeatAck:
    """Confirms that the sender had not promised a higher ballot when it responded."""

    ballot: Ballot
    nonce: int
    decided_through: int
    is_behind: bool = False
    """Whether the sender would have to catch up before it could serve as the leader (`lag.py`)."""
    is_syncing: bool = False
    """Whether votes of the sender are waiting for a sync (`follower.py`)."""
    last_orphan: int = 0
    """The sender's highest undecided slot, if its entry is of an older ballot. The leader then fills the slots through
    it with no-ops, because their proposer may be waiting. Otherwise it is 0."""


@dataclass(frozen=True, slots=True)
class Fetch:
    """A request for the decided entries from `first` on."""

    ballot: Ballot
    first: int


@dataclass(frozen=True, slots=True)
class Decided:
    """The response to a Fetch: consecutive decided entries from `first` on, as many as fit in a message."""

    ballot: Ballot
    first: int
    entries: tuple[Entry, ...]
    decided_through: int


@dataclass(frozen=True, slots=True)
class TakeOver:
    """The leader's request that a follower start an election immediately."""

    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Probe:
    """Announces the epoch and the progress of a replica that knows no leader and cannot start an election."""

    ballot: Ballot
    decided_through: int


@dataclass(frozen=True, slots=True)
class Progress:
    """The response to a Probe by a replica that has the prober's next slot. It promises nothing.

    `accepted` is empty unless the prober is in a later epoch, and may need copies of entries that its disk has lost.
    """

    ballot: Ballot
    decided_through: int
    accepted: tuple[Entry, ...] = ()


Message = (
    PrePrepare | PrePromise | Prepare | Promise | Accept | Accepted | Nack
    | Heartbeat | HeartbeatAck | Fetch | Decided | TakeOver | Probe | Progress
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Send:
    """A message and its destination. A message to the replica itself is passed to `step` like any other."""

    to: ReplicaId
    message: Message
