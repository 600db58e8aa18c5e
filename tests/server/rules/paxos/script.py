"""The interpreter for transcripts.

A transcript consists of blocks. Each block has comments, one command, `----`, and the command's output:

    # Comments explain the output.
    propose 1 a b
    ----
      1 -> 2 3: Accept 1.1: 2=a 3=b, decided through 1

Times are in milliseconds, and replicas are numbers. A command that ends in `quietly` shows only outcomes, without
messages. transcripts/README.md lists the commands.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass

from ostraka_server.base.values import Ballot
from ostraka_server.rules.epochs import encode_seal
from ostraka_server.rules.paxos import PaxosConfig
from ostraka_server.rules.paxos.messages import Heartbeat, HeartbeatAck, Message, Prepare, TakeOver
from tests.server.rules.paxos import formatting
from tests.server.rules.paxos.group import Flight, Group

RULE = "----"
NOTHING = "(nothing)"
OUTCOMES = (
    "decides",
    "confirms",
    "fails",
    "loses",
    "serves as",
    "leads",
    "follows",
    "learns from",
    "enters",
    "is sealed",
)


@dataclass
class Block:
    """A command, the comments above it, and the output below it."""

    comments: list[str]
    command: str
    output: list[str]

    def __str__(self) -> str:
        return "\n".join([*self.comments, self.command, RULE, *self.output])


def parse(text: str) -> list[Block]:
    """Split a transcript into blocks at empty lines. Raises ValueError if a block has no command."""
    return [_parse_block(block.splitlines()) for block in text.strip("\n").split("\n\n")]


def _parse_block(lines: list[str]) -> Block:
    comments = [line for line in lines if line.startswith("#")]
    command, *rest = lines[len(comments) :] or [""]
    if not command or rest[:1] not in ([], [RULE]):
        raise ValueError(f"expected comments, one command and {RULE}: {lines}")
    return Block(comments, command, rest[1:])


def render(blocks: list[Block]) -> str:
    """Return the text of a transcript."""
    return "\n\n".join(map(str, blocks)) + "\n"


class Script:
    """Runs commands on one group."""

    def __init__(self) -> None:
        self._group: Group | None = None

    @property
    def group(self) -> Group:
        assert self._group is not None, "the first command must be `group`"
        return self._group

    def run(self, command: str) -> list[str]:
        """Run a command and return its output lines, or NOTHING if there are none."""
        name, *words = command.split()
        quietly = words[-1:] == ["quietly"]
        shown: list[str] = _COMMANDS[name](self, words[:-1] if quietly else words) or []
        lines, self.group.out[:] = [*self.group.out, *shown], []
        if quietly:
            lines = [line.strip() for line in lines if line.split(maxsplit=1)[1].startswith(OUTCOMES)]
        return lines or [NOTHING]

    def create(self, words: list[str]) -> None:
        size, *bounds = words
        self._group = Group(int(size), PaxosConfig(**{key: json.loads(value) for key, value in map(_pair, bounds)}))

    # Time

    def elapse(self, words: list[str]) -> None:
        self.group.elapse(int(words[0]) / 1000, delivering=words[1:] == ["delivering"])

    def time_out(self, words: list[str]) -> None:
        self.group.time_out(self.group.members[int(words[0])])

    # Clients

    def propose(self, words: list[str]) -> list[str]:
        return self._propose(int(words[0]), words[1:])

    def fill(self, words: list[str]) -> list[str]:
        """Propose many payloads in batches that fill the window, and deliver all messages between the batches."""
        number, count = map(int, words)
        payloads = [f"p{i}" for i in range(1, count + 1)]
        while payloads:
            payloads = payloads[self._propose_while_room(number, payloads) :]
            self.group.deliver_all()
        return []

    def _propose_while_room(self, number: int, payloads: list[str]) -> int:
        member = self.group.members[number]
        assert member.up.has_room
        taken = 0
        while taken < len(payloads) and member.up.propose(payloads[taken].encode(), self.group.now):
            taken += 1
        member.iterate(self.group.now)
        return taken

    def _propose(self, number: int, payloads: list[str]) -> list[str]:
        taken = 0
        if self.group.members[number].up.has_room:
            taken = self._propose_while_room(number, payloads)
        return [f"  {number} refuses {payload}" for payload in payloads[taken:]]

    def read(self, words: list[str]) -> None:
        number, *reads = map(int, words)
        member = self.group.members[number]
        for read in reads:
            member.up.read(read, self.group.now)
        member.iterate(self.group.now)

    def transfer(self, words: list[str]) -> list[str]:
        member, target = self.group.members[int(words[0])], int(words[2])
        begun = member.up.transfer(target, self.group.now)
        member.iterate(self.group.now)
        return [] if begun else [f"  {words[0]} refuses"]

    # Epochs

    def add_learners(self, words: list[str]) -> None:
        for number in words:
            self.group.add_learner(int(number))

    def seal(self, words: list[str]) -> list[str]:
        """Propose a seal: `1 -> 2 3 4` for the proposer's epoch, or `1 epoch=1 -> 2 3 4`."""
        member, arrow = self.group.members[int(words[0])], words.index("->")
        epoch = int(_pair(words[1])[1]) if arrow == 2 else member.up.epoch
        slot = member.up.propose(encode_seal(epoch, {int(voter): "" for voter in words[arrow + 1 :]}), self.group.now)
        member.iterate(self.group.now)
        return [] if slot else [f"  {member.number} refuses the seal"]

    def pause(self, words: list[str]) -> None:
        self.group.members[int(words[0])].up.pause_proposals(True)

    def stall(self, words: list[str]) -> None:
        for number in words:
            self.group.members[int(number)].stalled = True

    def apply(self, words: list[str]) -> None:
        for number in words:
            member = self.group.members[int(number)]
            member.stalled = False
            member.apply(self.group.now)

    # The network

    def deliver(self, words: list[str]) -> None:
        if not words:
            return self.group.deliver_all()
        if words[0] == "latest":
            return self.group.deliver(self.group.take_latest(_wanted(words[1:])))
        for flight in self.group.take(_wanted(words)):
            self.group.deliver(flight)

    def drop(self, words: list[str]) -> list[str]:
        return [f"  drops {_flight(flight)}" for flight in self.group.take(_wanted(words))]

    def duplicate(self, words: list[str]) -> list[str]:
        copies = [flight for flight in self.group.in_flight if _wanted(words)(flight)]
        self.group.in_flight.extend(copies)
        return [f"  doubles {_flight(flight)}" for flight in copies]

    def network(self, words: list[str]) -> list[str]:
        return [f"  {_flight(flight)}" for flight in self.group.in_flight]

    def cut(self, words: list[str]) -> None:
        self.group.sides = [frozenset(map(int, side.split())) for side in " ".join(words).split("|")]

    def heal(self, words: list[str]) -> None:
        self.group.sides = []

    def forge(self, words: list[str]) -> None:
        """Deliver a message that no replica sent, such as `9 -> 1 Prepare 1.7.9 0`. The ballot includes its epoch."""
        sender, _, receiver, kind, ballot, *numbers = words
        epoch, round_, replica = map(int, ballot.split("."))
        forged = _FORGED[kind](Ballot(epoch, round_, replica), *map(int, numbers))
        self.group.deliver((int(sender), int(receiver), forged))

    # Faults

    def crash(self, words: list[str]) -> None:
        for number in words:
            self.group.members[int(number)].crash()

    def suspect(self, words: list[str]) -> None:
        """End the connections of some replicas to another one: `2 3 -> 1`."""
        *numbers, _, lost = words
        connected = [number for number, member in self.group.members.items() if member.replica is not None]
        for member in (self.group.members[int(number)] for number in numbers):
            member.up.suspect(int(lost), connected, 0, self.group.now)
            member.iterate(self.group.now)

    def restart(self, words: list[str]) -> list[str]:
        for number in words:
            self.group.members[int(number)].start(self.group.now)
        return self.show(words)

    def damage(self, words: list[str]) -> None:
        number, *slots = map(int, words)
        for slot in slots:
            self.group.members[number].disk.damage(slot)

    def hold(self, words: list[str]) -> None:
        self.group.members[int(words[0])].held = True

    def sync(self, words: list[str]) -> None:
        member = self.group.members[int(words[0])]
        member.held = False
        member.sync(self.group.now)

    def show(self, words: list[str]) -> list[str]:
        return [self._show(int(number)) for number in words or self.group.members]

    def _show(self, number: int) -> str:
        member = self.group.members[number]
        durable = member.disk.durable()
        disk = f"promise {formatting.ballot(durable.promised)}, mark {durable.decided_through}, "
        disk += f"above it {formatting.entries(durable.entries)}"
        disk += formatting.faulty(durable.faulty)
        if member.replica is None:
            return f"  {number} is down; on disk: {disk}"
        return f"  {number} {member.standing()}, decided through {member.up.decided_through}; on disk: {disk}"


def play(text: str) -> Script:
    """Run a script with one command per line, in which `#` starts a comment, and return its final state."""
    script = Script()
    commands = (line.partition("#")[0].strip() for line in text.splitlines())
    play_on(script, *filter(None, commands))
    return script


def play_on(script: Script, *commands: str) -> None:
    for command in commands:
        script.run(command)


_COMMANDS: dict[str, Callable[[Script, list[str]], list[str] | None]] = {
    "group": Script.create,
    "elapse": Script.elapse,
    "timeout": Script.time_out,
    "propose": Script.propose,
    "fill": Script.fill,
    "read": Script.read,
    "transfer": Script.transfer,
    "suspect": Script.suspect,
    "learners": Script.add_learners,
    "seal": Script.seal,
    "pause": Script.pause,
    "stall": Script.stall,
    "apply": Script.apply,
    "deliver": Script.deliver,
    "drop": Script.drop,
    "duplicate": Script.duplicate,
    "network": Script.network,
    "cut": Script.cut,
    "heal": Script.heal,
    "forge": Script.forge,
    "crash": Script.crash,
    "restart": Script.restart,
    "damage": Script.damage,
    "hold": Script.hold,
    "sync": Script.sync,
    "show": Script.show,
}

_FORGED: dict[str, Callable[..., Message]] = {
    "Prepare": Prepare,
    "Heartbeat": Heartbeat,
    "HeartbeatAck": HeartbeatAck,
    "TakeOver": TakeOver,
}


def _pair(bound: str) -> tuple[str, str]:
    key, value = bound.split("=")
    return key, value


def _wanted(words: list[str]) -> Callable[[Flight], bool]:
    """Return a filter for a link (`1 -> 2`), a kind (`Accept`) or both. Without words, it matches all messages."""
    link = (int(words[0]), int(words[2])) if "->" in words else None
    kinds = words[3:] if link else words

    def wanted(flight: Flight) -> bool:
        sender, receiver, message = flight
        return link in (None, (sender, receiver)) and (not kinds or type(message).__name__ in kinds)

    return wanted


def _flight(flight: Flight) -> str:
    sender, receiver, message = flight
    return f"{sender} -> {receiver}: {formatting.message(message)}"
