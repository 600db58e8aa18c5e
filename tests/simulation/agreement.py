"""Checks agreement (P1 to P5, P13) and the rules of epochs (P15, P16) from every durable vote and every proposal.

The checker derives each epoch's voters from the chosen log itself, and shares no logic with the server. A payload that
is not empty must be unique to its command.
"""

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from google.protobuf.message import DecodeError

from ostraka_server.wire.entry_pb2 import Entry
from tests.simulation.violation import Violation

type Ballot = tuple[int, int, int]
"""Epoch, round and replica."""

SEAL_TAG = b"\x52"
"""The first byte of a serialized `Entry` whose first field is a seal. A seal counts only in that position."""


class Choice(NamedTuple):
    """The value of a slot, and the lowest ballot known to have chosen it."""

    ballot: Ballot
    payload: bytes


class Epoch(NamedTuple):
    """A section of the log. It begins after the slot `began`, and ends with its first seal."""

    number: int
    voters: Collection[int]
    began: int


class Agreement:
    """Counts durable votes, so that a wrong choice is detected when it is made and not when it is first observed."""

    def __init__(self, voters: Collection[int], began: int = 0, epoch: int = 1) -> None:
        """Check a group whose first epoch begins after slot `began`. `voters` may be filled until the first vote."""
        self.epochs = [Epoch(epoch, voters, began)]
        """All epochs that the chosen prefix has begun, oldest first."""
        self.chosen: dict[int, Choice] = {}
        """The chosen slots. Those above `chosen_through` are discarded if a seal is chosen below them."""
        self.chosen_through = self.began = began
        """Every slot from the first one through this one is chosen."""
        self._promised: dict[int, Ballot] = {}
        self._proposals: defaultdict[int, dict[Ballot, bytes]] = defaultdict(dict)
        self._voters: defaultdict[tuple[int, Ballot], set[int]] = defaultdict(set)
        self._slot_of: dict[bytes, int] = {}
        self._ballots: set[Ballot] = set()

    @property
    def epoch(self) -> Epoch:
        """The latest epoch."""
        return self.epochs[-1]

    def epoch_of(self, slot: int) -> Epoch:
        """Return the epoch that contains a slot, as far as the chosen prefix shows."""
        return next(epoch for epoch in reversed(self.epochs) if epoch.began < slot)

    def promised(self, replica: int, ballot: Ballot) -> None:
        """Record that a promise became durable."""
        if not self.has_promised(replica, ballot, at_least=False):
            raise Violation("P1", f"replica {replica} promised {ballot} after {self._promised[replica]}")
        promised_epoch, _, _ = ballot
        if promised_epoch > self.epoch.number:
            raise Violation("P15", f"replica {replica} promised {ballot} before that epoch began")
        self._promised[replica] = ballot

    def promise_sent(self, replica: int, ballot: Ballot) -> None:
        """Record that the replica sent a promise, which is binding even if its disk later loses it."""
        self._promised[replica] = max(ballot, self._promised.get(replica, ballot))

    def voted(self, replica: int, slot: int, ballot: Ballot, payload: bytes) -> None:
        """Record that a vote became durable."""
        if not self.has_promised(replica, ballot, at_least=False):
            raise Violation(
                "P2", f"replica {replica} accepted slot {slot} at {ballot} after promising {self._promised[replica]}"
            )
        self._promised[replica] = ballot
        self.proposed(slot, ballot, payload)

        epoch = self._epoch_for(slot, ballot)
        if replica not in epoch.voters:
            raise Violation("P15", f"replica {replica} accepted slot {slot} at {ballot}, but is not a voter of {epoch}")
        voters = self._voters[slot, ballot]
        voters.add(replica)

        # The votes of an epoch choose nothing above its seal, where the slots belong to a later epoch.
        completes_quorum = len(voters) == len(epoch.voters) // 2 + 1
        if completes_quorum and epoch is self.epoch_of(slot):
            self._choose(slot, ballot, payload)

    def proposed(self, slot: int, ballot: Ballot, payload: bytes) -> None:
        """Record that a replica proposed `payload` or acted on such a proposal."""
        self._epoch_for(slot, ballot)
        if ballot not in self._ballots:
            self._check_round(ballot)
        proposals = self._proposals[slot]
        if proposals.setdefault(ballot, payload) != payload:
            raise Violation("P3", f"slot {slot} at {ballot}: both {proposals[ballot]!r} and {payload!r}")
        choice = self.chosen.get(slot)
        if choice is not None and ballot > choice.ballot and payload != choice.payload:
            raise Violation("P5", f"slot {slot} at {ballot}: {payload!r} proposed after {choice} was chosen")

    def has_promised(self, replica: int, ballot: Ballot, *, at_least: bool = True) -> bool:
        """Return whether the durable promise is at least `ballot`, or at most `ballot` if `at_least` is false."""
        promised = self._promised.get(replica)
        if promised is None:
            return not at_least
        return promised >= ballot if at_least else promised <= ballot

    def has_voted(self, replica: int, slot: int, ballot: Ballot) -> bool:
        """Return whether the replica's vote for this slot and ballot is durable."""
        return replica in self._voters[slot, ballot]

    def slots_voted(self, replica: int) -> list[int]:
        """Return the slots for which the replica has ever had a durable vote."""
        return [slot for (slot, _), voters in self._voters.items() if replica in voters]

    def is_chosen(self, slot: int, payload: bytes) -> bool:
        """Return whether this payload is chosen for the slot."""
        choice = self.chosen.get(slot)
        return choice is not None and choice.payload == payload

    def replaces_command(self, slot: int, ballot: Ballot, payload: bytes) -> bool:
        """Return whether this is a new proposal of a no-op for a slot in which a lower ballot proposed a command."""
        proposals = self._proposals[slot]
        if payload or ballot in proposals:
            return False
        return any(earlier_payload for earlier, earlier_payload in proposals.items() if earlier < ballot)

    def _epoch_for(self, slot: int, ballot: Ballot) -> Epoch:
        """Return the epoch of a proposal, which must have begun below the proposal's slot."""
        number, _, _ = ballot
        epoch = next((epoch for epoch in reversed(self.epochs) if epoch.number == number), None)
        if epoch is None or slot <= epoch.began:
            raise Violation("P15", f"slot {slot} proposed at {ballot}, but the epochs are {self.epochs}")
        return epoch

    def _check_round(self, ballot: Ballot) -> None:
        """Check that a new ballot compares with all earlier ones in the same way if the epochs are left out."""
        without_epoch = ballot[1:]
        for other in self._ballots:
            other_without_epoch = other[1:]
            has_same_order = (other < ballot) == (other_without_epoch < without_epoch)
            if not has_same_order or other_without_epoch == without_epoch:
                raise Violation("P16", f"round and replica do not order the ballots {other} and {ballot}")
        self._ballots.add(ballot)

    def _choose(self, slot: int, ballot: Ballot, payload: bytes) -> None:
        known = self.chosen.get(slot)
        if known is not None and known.payload != payload:
            raise Violation("P4", f"slot {slot}: {payload!r} chosen at {ballot}, but {known} was chosen earlier")
        if known is None or ballot < known.ballot:
            self.chosen[slot] = Choice(ballot, payload)

        # A higher ballot may have proposed for the slot before the last vote of this one became durable.
        for above, other in self._proposals[slot].items():
            if above > ballot and other != payload:
                raise Violation("P5", f"slot {slot}: {payload!r} chosen at {ballot}, {other!r} proposed at {above}")
        if payload and self._slot_of.setdefault(payload, slot) != slot:
            raise Violation("P13", f"{payload!r} chosen for both slot {self._slot_of[payload]} and slot {slot}")

        while self.chosen_through + 1 in self.chosen:
            self.chosen_through += 1
            if voters := _sealed_voters(self.chosen[self.chosen_through].payload, self.epoch.number):
                self._begin_epoch(voters)

    def _begin_epoch(self, voters: Collection[int]) -> None:
        self.epochs.append(Epoch(self.epoch.number + 1, voters, self.chosen_through))
        above_seal = [slot for slot in self.chosen if slot > self.chosen_through]
        for slot in above_seal:
            discarded = self.chosen.pop(slot)
            self._slot_of.pop(discarded.payload, None)


def _sealed_voters(payload: bytes, epoch: int) -> frozenset[int]:
    """Return the next voters if the payload is a valid seal of `epoch`, or else the empty set."""
    if payload.startswith(SEAL_TAG):
        with suppress(DecodeError):
            seal = Entry.FromString(payload).seal
            if seal.epoch == epoch and all(voter.replica for voter in seal.voters):
                return frozenset(voter.replica for voter in seal.voters)
    return frozenset()
