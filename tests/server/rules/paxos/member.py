"""One replica with its disk and a minimal driver, which executes each Ready in order and logs its actions.

Holding the disk exposes the persistence boundaries: iterations queue up behind the sync, and a crash loses them.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from ostraka_server.base.values import NO_BALLOT, Ballot, Entry, Faulty
from ostraka_server.rules.epochs import Configuration, ends_epoch, next_configuration
from ostraka_server.rules.paxos import Durable, PaxosConfig, Ready, Replica, ServeDecided
from ostraka_server.rules.paxos.messages import Decided, Message, Send
from tests.server.rules.paxos import formatting

type Outbox = Callable[[int, int, Message], None]
"""Sends a message, given (sender, receiver, message)."""

PIECE_ENTRIES = 4
"""The maximum number of decided entries in one message."""


class SteadyRandom(Random):
    """Always returns the same fraction, which gives each replica a fixed and distinct election timeout."""

    def __init__(self, fraction: float) -> None:
        super().__init__(0)
        self._fraction = fraction

    def random(self) -> float:
        return self._fraction


@dataclass
class Disk:
    """The state that survives a crash. The last record of a slot wins, and the mark waits for the next sync."""

    promised: Ballot = NO_BALLOT
    records: dict[int, Entry] = field(default_factory=dict)
    marked: int = 0
    faulty: dict[int, Faulty] = field(default_factory=dict)

    def write(self, ready: Ready, mark: int) -> None:
        if ready.must_sync():
            self.promised = ready.promise or self.promised
            for entry in (*ready.entries, *ready.learned):
                self.records[entry.slot] = entry
                self.faulty.pop(entry.slot, None)
            self.marked = max(self.marked, mark)

    def durable(self) -> Durable:
        marked = min(self.marked, *(slot - 1 for slot in self.faulty)) if self.faulty else self.marked
        above = sorted(entry for slot, entry in self.records.items() if slot > marked)
        last = self.records.get(marked)
        is_sealed = last is not None and last.ballot.epoch == self.promised.epoch and ends_epoch(last)
        return Durable(self.promised, marked, tuple(above), tuple(sorted(self.faulty.values())), is_sealed, self.marked)

    def damage(self, slot: int) -> None:
        """Make the slot's accepted entry unreadable."""
        self.faulty[slot] = Faulty(slot, self.records.pop(slot).ballot)


class Member:
    """The successive incarnations of a replica on one disk."""

    def __init__(self, number: int, members: tuple[int, ...], config: PaxosConfig, outbox: Outbox) -> None:
        self.number = number
        self.disk = Disk()
        self.held = False
        self.stalled = False
        """Whether the state machine lags, so that the replica is not configured for the seals that it has decided."""
        self.peers = members
        self.out: list[str] = []
        self.decided: list[Entry] = []
        self._members = members
        self._config = config
        self._outbox = outbox
        self._random = SteadyRandom((number - 1) / max(number, len(members)))
        self._unsynced: list[Ready] = []
        self._own: list[Message] = []
        self._standing = ""
        self.replica: Replica | None = None
        self.start(now=0.0)

    def start(self, now: float) -> None:
        """Start a new incarnation from the state on disk."""
        self.replica = Replica(
            replica=self.number,
            configuration=Configuration(1, dict.fromkeys(self._members, "")),
            config=self._config,
            random=self._random,
            durable=self.disk.durable(),
            now=now,
        )
        self.decided = [self.disk.records[slot] for slot in range(1, self.up.decided_through + 1)]
        self.up.set_peers(self.peers)
        self._standing = self.standing()
        self.apply(now)

    def apply(self, now: float) -> None:
        """Configure the replica for the last seal that it has decided, unless the state machine is stalled."""
        sealed = (next_configuration(entry.ballot.epoch, entry.slot, entry.payload) for entry in reversed(self.decided))
        configuration = next(filter(None, sealed), self.up.configuration)
        if not self.stalled and configuration.epoch > self.up.configuration.epoch:
            self.out.append(f"  {self.number} enters epoch {configuration.epoch}")
            self.up.configure(configuration, now)
            self.iterate(now)

    def crash(self) -> None:
        """Lose the state in memory and every iteration that was not synced."""
        for ready in self._unsynced:
            self._write_loss(ready)
        self.replica = None
        self.held = False
        self._unsynced.clear()
        self._own.clear()

    def _write_loss(self, ready: Ready) -> None:
        for what in _persisted(ready):
            self.out.append(f"  {self.number} loses {what}")

    def standing(self) -> str:
        """Describe the replica's role."""
        replica = self.up
        if replica.leads:
            return "serves as leader" if replica.serving else "leads, its barrier is not decided"
        if replica.role == "candidate":
            return "is a candidate"
        if replica.is_sealed:
            return "is sealed"
        return f"{'follows' if replica.is_voter else 'learns from'} {replica.leader or 'nobody'}"

    @property
    def up(self) -> Replica:
        assert self.replica is not None, f"{self.number} is down"
        return self.replica

    def step(self, sender: int, message: Message, now: float) -> None:
        """Step a message and execute the result. Messages to the replica itself arrive as soon as they are released."""
        before = self.up.ignored.copy()
        self.up.step(sender, message, now)
        for reason in self.up.ignored - before:
            self.out.append(f"  {self.number} ignores it: {reason}")
        self.iterate(now)

    def iterate(self, now: float) -> None:
        """Take the Ready and execute it. The part after the sync waits if the disk is held."""
        ready = self.up.ready()
        assert all(send.to != self.number for send in ready.before_sync), "a message to itself before the sync"
        if self.standing() != self._standing:
            self._standing = self.standing()
            self.out.append(f"  {self.number} {self._standing}")
        self._post(ready.before_sync)
        if ready:
            self._unsynced.append(ready)
        if not self.held:
            self.sync(now)

    def sync(self, now: float) -> None:
        """Make all waiting iterations durable, and execute the work that this releases."""
        while self._unsynced or self._own:
            if self._unsynced:
                self._release(ready := self._unsynced.pop(0))
                if any(map(ends_epoch, ready.decided)):
                    self.apply(now)
            else:
                self.step(self.number, self._own.pop(0), now)

    def _release(self, ready: Ready) -> None:
        self.disk.write(ready, mark=len(self.decided))
        self.out.extend(f"  {self.number} persists {what}" for what in _persisted(ready))
        self.up.synced(ready.promise)
        self._post(ready.after_sync)
        if ready.decided:
            self.decided.extend(ready.decided)
            self.out.append(f"  {self.number} decides {formatting.values(ready.decided)}")
        for serve in ready.serve:
            self._post([Send(serve.to, self._piece(serve))])
        self.out.extend(f"  {self.number} confirms read {read} at {point}" for read, point in ready.confirmed)
        self.out.extend(f"  {self.number} fails read {read}" for read in ready.failed_reads)

    def _piece(self, serve: ServeDecided) -> Decided:
        last = min(serve.through, serve.first + PIECE_ENTRIES - 1)
        piece = tuple(self.disk.records[slot] for slot in range(serve.first, last + 1))
        return Decided(serve.ballot, serve.first, piece, serve.through)

    def _post(self, sends: list[Send]) -> None:
        receivers: dict[Message, list[int]] = {}
        for send in sends:
            receivers.setdefault(send.message, []).append(send.to)
        for message, numbers in receivers.items():
            self.out.append(f"  {self.number} -> {' '.join(map(str, numbers))}: {formatting.message(message)}")
        for send in sends:
            if send.to == self.number:
                self._own.append(send.message)
            else:
                self._outbox(self.number, send.to, send.message)


def _persisted(ready: Ready) -> list[str]:
    promise = [f"promise {formatting.ballot(ready.promise)}"] if ready.promise else []
    accepted = [f"accepted {formatting.entries(ready.entries)}"] if ready.entries else []
    learned = [f"learned {formatting.entries(ready.learned)}"] if ready.learned else []
    return promise + accepted + learned
