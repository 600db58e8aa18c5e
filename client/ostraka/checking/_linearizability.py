"""The linearizability check: it searches for an order of operations that explains every result and respects real time.

Linearizability is a local property, so each key is checked separately.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from ostraka._util.public import public
from ostraka.checking._evidence import narrow, settle
from ostraka.checking._explain import Violation
from ostraka.checking._history import Operation
from ostraka.checking._register import RegisterModel
from ostraka.checking._wgl import search


@public("ostraka.checking")
class Verdict(Enum):
    """The conclusion of `check_linearizable`."""

    LINEARIZABLE = "linearizable"
    VIOLATION = "violation"
    UNKNOWN = "unknown"
    """The check used up its budget, `max_steps`, before it could prove or refute linearizability for every key."""


@public("ostraka.checking")
@dataclass(frozen=True, slots=True)
class Result:
    """The result of `check_linearizable`, with the number of `operations` and `keys` in the history.

    `str(result)` is a one-line summary, followed by the report of the `violation` if there is one.
    """

    verdict: Verdict
    operations: int
    keys: int
    steps: int
    """The number of partial orders of operations that the linearizability search tried, summed over all keys."""
    violation: Violation | None = None
    undecided: tuple[bytes, ...] = ()
    """The keys for which the check reached no verdict within `max_steps`, those with the fewest operations first."""

    @property
    def ok(self) -> bool:
        """Whether the history was proved linearizable. This is False if the verdict is unknown."""
        return self.verdict is Verdict.LINEARIZABLE

    def __str__(self) -> str:
        size = f"{self.operations} operations on {self.keys} keys, {self.steps} steps"
        if self.violation is not None:
            return f"not linearizable ({size})\n{self.violation}"
        if self.undecided:
            return (
                f"undecided ({size}): the linearizability check reached max_steps on {len(self.undecided)} keys, "
                f"starting with {self.undecided[0]!r}; raise max_steps or use fewer concurrent callers per key"
            )
        return f"linearizable ({size})"


def check_linearizable(operations: Iterable[Operation], *, max_steps: int = 2_000_000) -> Result:
    """Check whether a history of single-key operations is linearizable.

    Keys with few operations are checked first, because they are decided fastest and their violations are the easiest to
    read. The check stops at the first key with a violation.

    Args:
        operations: The complete history. Every key must have been absent at its start.
        max_steps: The search budget for all keys together. A step costs about 10 to 30 microseconds and 200 bytes.

    Returns:
        The result. Test `result.ok`, which is False both for a violation and for an exhausted budget.
    """
    by_key: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    total = sum(map(len, by_key.values()))

    steps = 0
    undecided: list[bytes] = []
    for key, history in sorted(by_key.items(), key=lambda item: len(item[1])):
        effects = settle(history)
        found = search(RegisterModel(), narrow(effects), max_steps - steps)
        steps += found.steps
        if found.culprit is not None:
            # Narrowed times reach a verdict faster, but the recorded times give a more accurate report.
            plain = search(RegisterModel(), effects, max_steps - steps)
            violation = Violation.of(key, history, found if plain.culprit is None else plain)
            return Result(Verdict.VIOLATION, total, len(by_key), steps, violation)
        if found.exhausted_budget:
            undecided.append(key)

    verdict = Verdict.UNKNOWN if undecided else Verdict.LINEARIZABLE
    return Result(verdict, total, len(by_key), steps, undecided=tuple(undecided))
