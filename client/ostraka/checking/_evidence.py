"""Preprocessing for the linearizability check: derives ordering constraints from one key's operations.

The search for a valid order takes time exponential in the number of concurrent operations. This module uses only facts
that hold in every valid order, so it never changes a verdict. `settle` handles writes with an unknown outcome, and
`narrow` handles changes with a known revision.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from ostraka.checking._calls import Outcome
from ostraka.checking._history import Kind, Operation
from ostraka.checking._register import UNREAD, Effect


def settle(operations: Sequence[Operation]) -> list[Effect]:
    """Convert one key's operations into the input of the linearizability search: one `Effect` for each that matters.

    Failed operations, gets without a result, and unknown writes that no operation can have observed are dropped. If an
    unknown write's value was read and no other put writes that value, the write took effect before the first such read
    returned.
    """
    observed = _ObservedStates(operations)
    settled = []
    for operation in operations:
        if operation.returned is None:
            effect = observed.possible_effect(operation)
            if effect is not None:
                settled.append(effect)
        elif operation.outcome is Outcome.OK:
            effect = Effect(operation, operation.call, operation.returned, operation.value, operation.revision)
            settled.append(effect)
    return settled


def narrow(effects: Iterable[Effect]) -> list[Effect]:
    """Return `effects` with the time interval in which each write can take effect narrowed by the order of revisions.

    A change takes effect after every operation with a lower revision was called. It takes effect before any operation
    with a higher revision returned, and before any get that read it returned. Effects with equal times stay in revision
    order. If the times contradict the revisions, no interval is narrowed.
    """
    ordered = sorted(effects, key=_by_revision)
    from_the_end = list(_with_earlier_ends(reversed(ordered)))
    narrowed = list(_with_later_starts(reversed(from_the_end)))
    return narrowed if all(effect.call <= effect.before for effect in narrowed) else ordered


class _Reader(NamedTuple):
    """The return time of a successful get, and the revision that it has reported."""

    returned: float
    revision: int | None


class _ObservedStates:
    """Indexes when one key was seen with each value, or absent, to infer which unacknowledged writes were applied."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._put_counts = Counter(
            op.value for op in operations if op.kind is Kind.PUT and op.outcome is not Outcome.FAILED
        )
        self._readers: defaultdict[bytes | None, list[_Reader]] = defaultdict(list)
        """For each value, the gets that read it."""
        self._present_until = -math.inf
        """The latest return of a delete that has found the key."""
        self._absent_until = -math.inf
        """The latest return of an operation that has seen the key absent."""
        for operation in operations:
            if operation.outcome is Outcome.OK and operation.returned is not None:
                self._note(operation, operation.returned)

    def _note(self, operation: Operation, returned: float) -> None:
        if operation.kind is Kind.GET:
            self._readers[operation.value].append(_Reader(returned, operation.revision))
        if operation.existed is True:
            self._present_until = max(self._present_until, returned)
        if operation.existed is False or (operation.kind is Kind.GET and operation.value is None):
            self._absent_until = max(self._absent_until, returned)

    def possible_effect(self, write: Operation) -> Effect | None:
        """Return the possible effect of `write`, an operation whose outcome is unknown.

        Return None if no other operation can have observed the effect, which is always the case for a get.
        """
        undecided = Effect(write, write.call, math.inf, write.value, None)
        if write.kind is Kind.GET:
            return None
        if write.kind is Kind.DELETE:
            return undecided if self._absent_until >= write.call else None

        readers = [reader for reader in self._readers[write.value] if reader.returned >= write.call]
        if not readers:
            # No get read the value, but a delete may have observed that the key existed.
            return undecided._replace(value=UNREAD) if self._present_until >= write.call else None
        if self._put_counts[write.value] > 1:  # The readers may have seen another put.
            return undecided

        # Only this put explains the reads, so it took effect before the first of them returned.
        revision = next((reader.revision for reader in readers if reader.revision is not None), None)
        return undecided._replace(before=min(reader.returned for reader in readers), revision=revision)


def _by_revision(effect: Effect) -> tuple[float, bool]:
    """Return a key that sorts operations by revision: a write before its readers, and unknown revisions last."""
    revision = math.inf if effect.revision is None else effect.revision
    return revision, effect.operation.kind is Kind.GET


def _with_later_starts(ordered: Iterable[Effect]) -> Iterator[Effect]:
    """Raise each write's start time to the latest start time of the operations before it in revision order."""
    last_call = -math.inf
    for effect in ordered:
        if effect.revision is not None:
            last_call = max(last_call, effect.call)
            if effect.operation.kind is not Kind.GET:
                effect = effect._replace(call=last_call)
        yield effect


def _with_earlier_ends(backwards: Iterable[Effect]) -> Iterator[Effect]:
    """Lower the time by which each write must take effect to the earliest such time of any later revision's operation.

    `backwards` and the result are in descending revision order.
    """
    first_end = math.inf
    for effect in backwards:
        if effect.revision is not None:
            first_end = min(first_end, effect.before)
            if effect.operation.kind is not Kind.GET:
                effect = effect._replace(before=first_end)
        yield effect
