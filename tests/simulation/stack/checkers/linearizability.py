"""Checks the calls of a run: the decided order must explain every result.

In a sample of the runs, a linearizability search that does not know this order must agree.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from ostraka.checking import Outcome, Verdict, check_linearizable
from tests.rigs.witness import (
    Answer,
    Decided,
    Keyspace,
    Observation,
    Request,
    check_witness,
    single_key_operations,
)
from tests.simulation.violation import Violation

SEARCHED_EVERY = 10
"""One seed in this many is also checked by the search."""

UNKNOWN_MAX = 20
"""The most writes of unknown outcome to one key that are searched. Each may have taken effect at any time."""

STEPS_MAX = 500_000
"""The step limit of a search. A history that is still undecided then counts as not searched."""

Seen = Observation[Request, Answer]


def explain(seen: Sequence[Seen], decided: Iterable[Request]) -> None:
    """Raise `Violation` unless the decided order of commands explains every result.

    The workload never sends the same write twice, so a repeated write was applied twice.
    """
    requested = {each.request: number for number, each in enumerate(seen) if not Keyspace().is_read(each.request)}
    order = [Decided(request, requested.get(request)) for request in decided]
    violation = check_witness(Keyspace(), seen, order)
    if violation is not None:
        invariant = "P13" if violation.rule == 1 else "P10"
        raise Violation(invariant, str(violation), violation.culprit.returned)


def search(seen: Iterable[Seen]) -> bool:
    """Raise `Violation` unless each key's calls are linearizable, and return whether the search was completed.

    The search shares neither its model nor the order with `explain`, so it detects a wrong witness.
    """
    operations = single_key_operations(seen)
    unknown = Counter(each.key for each in operations if each.outcome is Outcome.UNKNOWN)
    if max(unknown.values(), default=0) > UNKNOWN_MAX:
        return False
    result = check_linearizable(operations, max_steps=STEPS_MAX)
    if result.verdict is Verdict.UNKNOWN:
        return False
    if not result.ok:
        raise Violation("P10", f"the decided order explains every answer, yet the search says: {result}")
    return True
