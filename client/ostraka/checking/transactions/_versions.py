"""The version history that the serializability check infers for each key: who wrote and read each version."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ostraka.checking.transactions._anomaly import Anomaly, Phenomenon
from ostraka.checking.transactions._transaction import Append, Key, Transaction, Value, Write

NOBODY = -1
"""A placeholder for the writer of a value that no transaction wrote."""


class Version(NamedTuple):
    """One version of a key, with the number of the transaction that wrote it."""

    value: Value
    writer: int


class Read(NamedTuple):
    """A transaction's read of one version of `key`. `position` counts the key's versions; 0 is the initial state."""

    reader: int
    key: Key
    position: int


@dataclass(slots=True)
class Versions:
    """The transactions of a history, with the versions that they read and wrote."""

    transactions: Sequence[Transaction]
    happened: list[bool]
    """For each transaction, whether it took effect: it was acknowledged, or one of its writes was read."""
    orders: dict[Key, list[Version]] = field(default_factory=dict)
    """For each key, the versions whose order is known, in that order."""
    unread: dict[Key, list[int]] = field(default_factory=dict)
    """For each key, the transactions whose writes were never read. These writes follow all versions in `orders`."""
    reads: list[Read] = field(default_factory=list)
    """The reads in which a transaction saw a version of a key that it did not write itself."""


class Writes:
    """An index that maps each written key and value to the transaction that wrote it, and the reverse.

    Raises ValueError if a value was written to the same key twice, because a read could then not be attributed to one
    writer.
    """

    def __init__(self, transactions: Sequence[Transaction]) -> None:
        self._writers: dict[tuple[Key, Value], int] = {}
        self._values: dict[tuple[int, Key], list[Value]] = {}
        for number, transaction in enumerate(transactions):
            for step in transaction.steps:
                if isinstance(step, Append | Write):
                    if (step.key, step.value) in self._writers:
                        raise ValueError(
                            f"the value {step.value!r} was written twice to key {step.key!r}, so the checker "
                            "cannot tell which write a read saw: use unique values"
                        )
                    self._writers[step.key, step.value] = number
                    self._values.setdefault((number, step.key), []).append(step.value)

    def writer(self, key: Key, value: Value) -> int:
        """Return the number of the transaction that wrote `value` to `key`, or NOBODY if no transaction did."""
        return self._writers.get((key, value), NOBODY)

    def writes(self, number: int, key: Key) -> bool:
        """Return whether transaction `number` writes `key`."""
        return (number, key) in self._values

    def values(self, number: int, key: Key) -> Sequence[Value]:
        """Return the values that transaction `number` wrote to `key`, in step order."""
        return self._values.get((number, key), ())

    def __iter__(self) -> Iterator[tuple[Key, Value, int]]:
        """Yield (key, value, writer) for every write, in the order of transactions and steps."""
        return ((key, value, writer) for (key, value), writer in self._writers.items())


def lost_updates(versions: Versions, writes: Writes) -> Iterator[Anomaly]:
    """Yield an anomaly for each set of transactions that read the same version of a key and then all wrote the key.

    All of them except one overwrote a version that they had not seen.
    """
    updaters: defaultdict[tuple[Key, int], list[int]] = defaultdict(list)
    for reader, key, position in versions.reads:
        if writes.writes(reader, key):
            updaters[key, position].append(reader)
    for (key, position), numbers in updaters.items():
        if len(numbers) > 1:
            reason = (
                f"several transactions read version {position} of key {key!r} and then wrote the key, so all but one "
                "overwrote an update that they had not seen"
            )
            yield Anomaly(Phenomenon.LOST_UPDATE, tuple(versions.transactions[number] for number in numbers), (reason,))
