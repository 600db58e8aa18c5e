"""The history of a run, which consists of independent rounds, and the file in which it is saved.

The file is in JSON Lines. Each round is one line, followed by its operations on registers in the format of
`ostraka.checking.dump_operations`. The last line has what the rounds cannot show, such as why the run was abandoned.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from ostraka.checking import Kind, Operation, Outcome, dump_operations, load_operations
from ostraka.checking.calls import Recorded
from ostraka.checking.transactions import ReadValue, Transaction, Write

FORMAT = 1
READER = 0
"""The process that reads a round's keys back after its last write."""


@dataclass(frozen=True, slots=True)
class LockCall(Recorded):
    """A grant of the lock with a fencing token, or a write that was fenced with that token."""

    token: int
    is_write: bool = False
    revision: int | None = None
    """The revision of a write that was accepted."""

    def __str__(self) -> str:
        if not self.is_write:
            return f"p{self.process} acquire -> token {self.token}"
        result = f"ok at revision {self.revision}" if self.outcome is Outcome.OK else "rejected"
        return f"p{self.process} put with token {self.token} -> {result}"


class Change(NamedTuple):
    """An event that the watch delivered at the time `at`. The value of a delete is None."""

    at: float
    key: bytes
    value: bytes | None
    revision: int


class Round(NamedTuple):
    """Everything that was observed on one set of keys. Times are seconds since the start of the run."""

    number: int
    operations: list[Operation]
    transfers: list[Transaction]
    locks: list[LockCall]
    changes: list[Change] | None
    """The events of the registers, or None if the watch ended with an error during the round."""


def without_possible_expiries(round: Round, renewed_s: float) -> Round:
    """Return a round without the observations that the end of a lease could explain.

    An ended lease only deletes keys, and rejects all later puts. The absence of a key therefore counts if it was seen
    before the start of the last successful renewal, at `renewed_s`, or of a successful put of that key.
    """
    puts: list[tuple[object, Recorded]] = [(each.key, each) for each in round.operations if each.kind is Kind.PUT]
    puts += [(step.key, each) for each in round.transfers for step in each.steps if isinstance(step, Write)]
    alive_s: dict[object, float] = {}
    for key, put in puts:
        if put.outcome is Outcome.OK:
            alive_s[key] = max(put.call, alive_s.get(key, renewed_s))

    def may_be_gone(key: object, seen_s: float | None) -> bool:
        return seen_s is not None and seen_s >= alive_s.get(key, renewed_s)

    def is_evidence(each: Operation) -> bool:
        found_nothing = each.outcome is Outcome.OK and each.value is None and not each.existed
        return not (found_nothing and may_be_gone(each.key, each.returned))

    transfers = [
        each
        for each in round.transfers
        if any(isinstance(step, Write) for step in each.steps)
        or not any(step == ReadValue(step.key, None) and may_be_gone(step.key, each.returned) for step in each.steps)
    ]
    last = {each.key: each for each in round.changes or ()}
    expiries = [each for each in last.values() if each.value is None and may_be_gone(each.key, each.at)]
    changes = round.changes and [each for each in round.changes if each not in expiries]
    return round._replace(operations=list(filter(is_evidence, round.operations)), transfers=transfers, changes=changes)


@dataclass
class Circumstances:
    """The facts about a run that affect its verdict, but are not in its rounds."""

    shards: int = 0
    """The number of shards that the keys were in."""
    doubts: list[tuple[str, str]] = field(default_factory=list)
    """The reasons why the run cannot pass, each after the name of the guarantee that it concerns, or "" for all."""


def dump(part: Round | Circumstances) -> Iterator[str]:
    """Yield the lines of a round, or the last line of the file."""
    if isinstance(part, Circumstances):
        yield _line(asdict(part))
        return
    transfers = [
        asdict(each) | {"steps": [[isinstance(s, Write), *asdict(s).values()] for s in each.steps]}
        for each in part.transfers
    ]
    fields = {"operations": len(part.operations), "transfers": transfers, "locks": list(map(asdict, part.locks))}
    yield _line({"round": part.number, **fields, "changes": part.changes})
    yield from dump_operations(part.operations)


def _line(fields: dict[str, Any]) -> str:
    def encode(value: bytes | Outcome) -> str:
        return value.decode("latin-1") if isinstance(value, bytes) else value.value

    return json.dumps({"format": FORMAT, **fields}, default=encode) + "\n"


def load(lines: Iterable[str]) -> Iterator[Round | Circumstances]:
    """Parse the lines that `dump` has produced, one round at a time. Raises ValueError."""
    lines = iter(lines)
    number = 1
    for line in lines:
        try:
            fields = json.loads(line)
            if fields["format"] != FORMAT:
                raise ValueError("it has the format of another release")
            part = _round(fields, lines) if "round" in fields else _circumstances(fields)
        except (AttributeError, LookupError, OverflowError, RecursionError, TypeError, ValueError) as error:
            raise ValueError(f"the record in line {number} is invalid: {error}") from error
        number += 1 + (len(part.operations) if isinstance(part, Round) else 0)
        yield part


def _circumstances(fields: dict[str, Any]) -> Circumstances:
    return Circumstances(int(fields["shards"]), [(str(name), str(why)) for name, why in fields["doubts"]])


def _round(fields: dict[str, Any], lines: Iterator[str]) -> Round:
    operations = load_operations(islice(lines, fields["operations"]))
    if len(operations) != fields["operations"]:
        raise ValueError("the file ends before the round's last operation")
    transfers = [
        Transaction(*_call(each), tuple((Write if step[0] else ReadValue)(*step[1:]) for step in each["steps"]))
        for each in fields["transfers"]
    ]
    locks = [LockCall(*_call(each), int(each["token"]), each["is_write"], each["revision"]) for each in fields["locks"]]
    changes = fields["changes"] and [
        Change(float(at), key.encode("latin-1"), None if value is None else value.encode("latin-1"), int(revision))
        for at, key, value, revision in fields["changes"]
    ]
    return Round(int(fields["round"]), operations, transfers, locks, changes)


def _call(fields: dict[str, Any]) -> tuple[int, float, float | None, Outcome]:
    return int(fields["process"]), float(fields["call"]), fields["returned"], Outcome(fields["outcome"])
