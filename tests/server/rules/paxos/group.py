"""A group of replicas whose time, message delivery, partitions and crashes are controlled by a script.

After every step, the group checks that no two replicas have decided different values.
"""

from collections.abc import Callable

from ostraka_server.base.values import Entry
from ostraka_server.rules.paxos import PaxosConfig
from ostraka_server.rules.paxos.messages import Message
from tests.server.rules.paxos import formatting
from tests.server.rules.paxos.member import Member

type Flight = tuple[int, int, Message]
"""A message in flight, as (sender, receiver, message)."""

DELIVERIES_MAX = 10_000
"""More deliveries in one command mean that the replicas never become idle."""


class Group:
    """Replicas 1 to n, which vote in epoch 1, and any learners. `out` collects the output of the transcript."""

    def __init__(self, size: int, config: PaxosConfig) -> None:
        self.now = 0.0
        self.out: list[str] = []
        self.in_flight: list[Flight] = []
        self.sides: list[frozenset[int]] = []
        self._config = config
        self._founders = numbers = tuple(range(1, size + 1))
        self.members = {number: Member(number, numbers, config, self._sent) for number in numbers}
        for member in self.members.values():
            member.out = self.out
        self._payloads: dict[int, bytes] = {}

    def add_learner(self, number: int) -> None:
        """Start a replica with an empty disk, and admit it on all replicas."""
        self.members[number] = Member(number, self._founders, self._config, self._sent)
        self.members[number].out = self.out
        self.members[number].start(self.now)
        for member in self.members.values():
            member.peers = tuple(self.members)
        for member in self._alive():
            member.up.set_peers(member.peers)

    def _sent(self, sender: int, receiver: int, message: Message) -> None:
        self.in_flight.append((sender, receiver, message))

    def _reaches(self, sender: int, receiver: int) -> bool:
        return not self.sides or any({sender, receiver} <= side for side in self.sides)

    # Messages

    def take(self, wanted: Callable[[Flight], bool]) -> list[Flight]:
        """Remove messages from the network."""
        taken = [flight for flight in self.in_flight if wanted(flight)]
        self.in_flight = [flight for flight in self.in_flight if not wanted(flight)]
        return taken

    def take_latest(self, wanted: Callable[[Flight], bool]) -> Flight:
        """Remove the matching message that was sent last, so that it can overtake the others."""
        latest = max(place for place, flight in enumerate(self.in_flight) if wanted(flight))
        return self.in_flight.pop(latest)

    def deliver(self, flight: Flight) -> None:
        """Deliver one message if its receiver is up and reachable."""
        sender, receiver, message = flight
        member = self.members[receiver]
        if member.replica is None or not self._reaches(sender, receiver):
            self.out.append(f"lost {sender} -> {receiver}: {formatting.title(message)}")
            return
        self.out.append(f"{receiver} takes {formatting.title(message)} of {sender}")
        member.step(sender, message, self.now)
        self._check()

    def deliver_all(self) -> None:
        """Deliver messages, including the responses that they cause, until none is left."""
        for _ in range(DELIVERIES_MAX):
            if not self.in_flight:
                return
            self.deliver(self.in_flight.pop(0))
        raise AssertionError("the replicas never become idle")

    # Time

    def elapse(self, seconds: float, *, delivering: bool = False) -> None:
        """Advance time and tick each replica when it is due. With `delivering`, messages arrive immediately."""
        end = self.now + seconds
        while (due := min((m for m in self._alive()), key=lambda m: m.up.deadline)).up.deadline <= end:
            self.now = max(self.now, due.up.deadline)
            self.tick(due)
            if delivering:
                self.deliver_all()
        self.now = end

    def tick(self, member: Member) -> None:
        """Tick one replica now."""
        self.out.append(f"{member.number} ticks at {round(self.now * 1000)} ms")
        member.up.tick(self.now)
        member.iterate(self.now)
        assert member.up.deadline > self.now, "the tick did not advance the deadline"
        self._check()

    def time_out(self, member: Member) -> None:
        """Advance time to this replica's next deadline and tick only it, as if its timer had been the shortest."""
        self.now = max(self.now, member.up.deadline)
        self.tick(member)

    def _alive(self) -> list[Member]:
        return [member for member in self.members.values() if member.replica is not None]

    # Safety

    def _check(self) -> None:
        for member in self._alive():
            for slot, entry in enumerate(member.decided, start=1):
                self._check_decided(member, slot, entry)

    def _check_decided(self, member: Member, slot: int, entry: Entry) -> None:
        assert entry.slot == slot, f"{member.number} decided slot {entry.slot} after {slot - 1}"
        payload = self._payloads.setdefault(slot, entry.payload)
        assert payload == entry.payload, f"slot {slot}: {payload!r}, at {member.number} {entry.payload!r}"
