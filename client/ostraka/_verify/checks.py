"""Checks rounds, and derives the verdict on each guarantee. Nothing here uses the SDK or does I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, Literal, NamedTuple

from ostraka._verify.history import READER, Change, Circumstances, LockCall, Round, load
from ostraka.checking import Kind, Operation, Outcome, check_linearizable, lost_writes
from ostraka.checking.calls import Recorded
from ostraka.checking.explain import describe
from ostraka.checking.picture import text
from ostraka.checking.transactions import Write, check_registers

Result = Literal["passed", "violated", "inconclusive"]

GUARANTEES: Final = {
    "linearizability": ("Linearizability", "operation"),
    "durability": ("Durability", "write"),
    "transactions": ("Cross-shard transactions", "transfer"),
    "locks": ("Fenced locks", "write"),
    "watch": ("Complete watches", "event"),
}
"""The title of each guarantee and the unit of its evidence, by its name."""

EVIDENCE_MIN: Final = 20
"""The number of successful operations that a guarantee needs to pass."""
STEPS_MAX: Final = 200_000
"""The budget of the search for one round, which normally takes about one step per operation."""


class Row(NamedTuple):
    """One of the conflicting operations of a violation. `end` is None if its outcome is unknown."""

    text: str
    start: float
    end: float | None
    is_culprit: bool = False


class Violation(NamedTuple):
    """An explanation, and the few operations that contradict each other."""

    reasons: Sequence[str]
    rows: Sequence[Row]


class Findings:
    """The results of the rounds that were checked so far. Its size does not depend on their number."""

    def __init__(self) -> None:
        self.circumstances = Circumstances()
        self.checked = Counter[str]()
        self.violations: dict[str, Violation] = {}
        """The first violation of each guarantee."""
        self._undecided = 0

    def check(self, round: Round) -> bool:
        """Check a round, and return whether it is free of violations."""
        succeeded = [each for each in round.operations if each.outcome is Outcome.OK]
        read_back = _read_back(round.operations)
        transfers = [each for each in round.transfers if any(isinstance(step, Write) for step in each.steps)]
        self.checked.update(
            linearizability=len(succeeded),
            durability=sum(each.kind is not Kind.GET and each.key in read_back for each in succeeded),
            transactions=sum(each.outcome is Outcome.OK and each.process != READER for each in transfers),
            locks=sum(each.is_write and each.outcome is Outcome.OK for each in round.locks),
            watch=len(round.changes or ()),
        )
        found = {
            "linearizability": self._not_linearizable(round.operations),
            "durability": _lost(round.operations),
            "transactions": _not_serializable(round),
            "locks": _not_fenced(round.locks),
            "watch": _misdelivered(round.operations, round.changes or ()),
        }
        violations = {name: violation for name, each in found.items() if (violation := next(each, None))}
        self.violations = violations | self.violations
        return not violations

    def title(self, name: str) -> str:
        """Return the title of a guarantee, which claims no more than the layout allowed to check."""
        is_narrower = name == "transactions" and self.circumstances.shards == 1
        return "Single-shard transactions" if is_narrower else GUARANTEES[name][0]

    def doubts(self) -> list[tuple[str, str]]:
        """Return the reasons why the run cannot pass, as in `Circumstances.doubts`."""
        doubts = list(self.circumstances.doubts)
        if self._undecided:
            doubts.append(("linearizability", f"The checker did not finish {self._undecided} of the rounds."))
        why = f"A guarantee needs at least {EVIDENCE_MIN} successful operations to pass. Raise --duration or --rate."
        is_explained = any(not name for name, _ in doubts)
        return doubts + [(name, why) for name in GUARANTEES if self.checked[name] < EVIDENCE_MIN and not is_explained]

    def result(self, name: str = "") -> Result:
        """Return the verdict on a guarantee, or by default on the whole run."""
        if name in self.violations or (self.violations and not name):
            return "violated"
        return "inconclusive" if any(not name or each in ("", name) for each, _ in self.doubts()) else "passed"

    def _not_linearizable(self, operations: Sequence[Operation]) -> Iterator[Violation]:
        result = check_linearizable(operations, max_steps=STEPS_MAX)
        self._undecided += bool(result.undecided)
        if found := result.violation:
            reason = f"No order of the operations on key {found.key!r} explains the marked one."
            yield Violation([reason], [_row(describe(each), each, each is found.culprit) for each in found.window])


def check_saved(lines: Iterable[str]) -> Findings:
    """Check a history that was saved as `lines`. Raises ValueError if it is malformed."""
    findings = Findings()
    last = None
    for last in load(lines):
        if isinstance(last, Round):
            try:
                findings.check(last)
            except (LookupError, TypeError) as error:
                raise ValueError(f"round {last.number} is invalid: {error!r}") from error
    is_cut_off = Circumstances(doubts=[("", "The file ends before the end of the run.")])
    findings.circumstances = last if isinstance(last, Circumstances) else is_cut_off
    return findings


def _row(label: str, call: Recorded, is_culprit: bool = False) -> Row:
    return Row(label, call.call, call.returned, is_culprit)


def _read_back(operations: Sequence[Operation]) -> dict[bytes, Operation]:
    """Return the final read of each key that has been read back."""
    return {each.key: each for each in operations if each.process == READER and each.outcome is Outcome.OK}


def _lost(operations: Sequence[Operation]) -> Iterator[Violation]:
    reads = _read_back(operations)
    final = {key: read.value for key, read in reads.items()}
    for write, _ in lost_writes((each for each in operations if each.key in final), final):
        reason = f"An acknowledged write to key {write.key!r} was missing when the key was read back."
        yield Violation([reason], [_row(describe(write), write), _row(describe(read := reads[write.key]), read, True)])


def _not_serializable(round: Round) -> Iterator[Violation]:
    for anomaly in check_registers(round.transfers).anomalies:
        reasons = [f"{reason[0].upper()}{reason[1:]}." for reason in anomaly.reasons]
        rows = [_row(f"T{number} {each}", each) for number, each in enumerate(anomaly.transactions, start=1)]
        yield Violation([f"No serial order explains these transactions (anomaly {anomaly.name}).", *reasons], rows)


def _not_fenced(calls: Sequence[LockCall]) -> Iterator[Violation]:
    def conflict(reason: str, earlier: LockCall, later: LockCall) -> Violation:
        return Violation([reason], [_row(str(earlier), earlier), _row(str(later), later, True)])

    accepted = [each for each in calls if each.outcome is Outcome.OK]
    grants = sorted((each for each in accepted if not each.is_write), key=lambda each: each.token)
    for earlier, later in pairwise(grants):
        if earlier.token == later.token:
            yield conflict("The lock was granted twice with the same fencing token.", earlier, later)
    moments = [(each.call, each) for each in accepted] + [(each.returned or 0.0, each) for each in grants]
    newest: LockCall | None = None
    for time, call in sorted(moments, key=lambda moment: moment[0]):
        if newest is None or call.token >= newest.token:
            newest = newest if time == call.call else call
        elif time == call.call and call.is_write:
            yield conflict("A write of a former holder was accepted after the lock had been passed on.", newest, call)
        elif time == call.call:
            yield conflict("The lock was granted with a lower fencing token than before.", newest, call)
    writes = sorted((each for each in accepted if each.is_write), key=lambda each: each.revision or 0)
    for earlier, later in pairwise(writes):
        if later.token < earlier.token:
            yield conflict("A former holder of the lock overwrote the write of a later holder.", earlier, later)


def _misdelivered(operations: Sequence[Operation], changes: Sequence[Change]) -> Iterator[Violation]:
    for key in dict.fromkeys(change.key for change in changes):
        of_key = [each for each in changes if each.key == key]
        for problem, rows in _compare([each for each in operations if each.key == key], of_key):
            yield Violation([f"The watch {problem} key {key!r}."], rows)


def _compare(operations: Sequence[Operation], changes: Sequence[Change]) -> Iterator[tuple[str, list[Row]]]:
    """Compare the events of one key with its operations, up to the revision of the last event."""
    for earlier, later in pairwise(changes):
        if later.revision <= earlier.revision:
            yield "repeated or reordered the changes to", [_event(earlier), _event(later, True)]
    unexplained = {(each.revision, each.value): each for each in changes}
    delivered = set(unexplained)
    for each in operations:
        if each.revision is None or each.revision > changes[-1].revision:
            continue
        if (each.revision, each.value) not in delivered:
            before = [_event(change) for change in changes if change.revision < each.revision]
            after = [_event(change) for change in changes if change.revision >= each.revision]
            yield "skipped or altered a change to", [*before[-1:], _row(describe(each), each, True), *after[:1]]
        if each.kind is not Kind.GET:
            unexplained.pop((each.revision, each.value), None)
    unknown = Counter(each.value for each in operations if each.kind is not Kind.GET and each.returned is None)
    for change in unexplained.values():
        unknown[change.value] -= 1
        if unknown[change.value] < 0:
            puts = [each for each in operations if each.kind is Kind.PUT and each.value == change.value]
            rows = [*(_row(describe(put), put) for put in puts), _event(change, True)]
            yield "delivered a change that no applied write made to", rows


def _event(change: Change, is_culprit: bool = False) -> Row:
    what = "delete" if change.value is None else f"put {text(change.value)}"
    return Row(f"watch -> {what} at revision {change.revision}", change.at, change.at, is_culprit)


def is_delivered(operations: Iterable[Operation], changes: Iterable[Change]) -> bool:
    """Return whether the watch has reached, for each key, the highest revision that an operation has seen."""
    reached = {change.key: change.revision for change in changes}
    return all((each.revision or 0) <= reached.get(each.key, 0) for each in operations)
