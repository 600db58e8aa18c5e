"""A brute-force serializability check that tries every order and every subset of unknown transactions."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence

from ostraka.checking import Outcome
from ostraka.checking.transactions import Append, Order, ReadList, ReadValue, Transaction, Write


def is_serialisable(history: Sequence[Transaction], order: Order) -> bool:
    """Return whether some serial order that satisfies `order` explains all reads. This suits only tiny histories."""
    must = [each for each in history if each.outcome is Outcome.OK]
    may = [each for each in history if each.outcome is Outcome.UNKNOWN]
    return any(
        _explains(serial)
        for choice in range(2 ** len(may))
        for serial in _orders([*must, *(each for bit, each in enumerate(may) if choice >> bit & 1)], order)
    )


def _orders(transactions: Sequence[Transaction], order: Order) -> Iterator[list[Transaction]]:
    if not transactions:
        yield []
    for first in transactions:
        others = [each for each in transactions if each is not first]
        if not any(_must_precede(each, first, order) for each in others):
            yield from ([first, *rest] for rest in _orders(others, order))


def _must_precede(one: Transaction, other: Transaction, order: Order) -> bool:
    before = one.returned is not None and one.returned < other.call
    if order is Order.PROCESS:
        return before and one.process == other.process
    return before and order is Order.REALTIME


def _explains(serial: Iterable[Transaction]) -> bool:
    """Return whether each read is explained, and the revisions of each key's writes increase."""
    lists: defaultdict[Hashable, tuple[Hashable, ...]] = defaultdict(tuple)
    reported: defaultdict[Hashable, list[set[int]]] = defaultdict(list)  # The revisions reported for each write.
    for transaction in serial:
        for step in transaction.steps:
            if isinstance(step, Append | Write):
                lists[step.key] += (step.value,)
                revision = step.revision if isinstance(step, Write) else None
                reported[step.key].append(set() if revision is None else {revision})
            elif isinstance(step, ReadList):
                if lists[step.key] != step.values:
                    return False
            elif isinstance(step, ReadValue):
                if (lists[step.key] or (None,))[-1] != step.value:
                    return False
                if step.revision is not None:
                    reported[step.key][-1].add(step.revision)
    return all(_increase(revisions_per_write) for revisions_per_write in reported.values())


def _increase(revisions_per_write: list[set[int]]) -> bool:
    known = [next(iter(revisions)) for revisions in revisions_per_write if revisions]
    return all(len(revisions) <= 1 for revisions in revisions_per_write) and known == sorted(set(known))
