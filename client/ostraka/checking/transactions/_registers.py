"""Infers the order of the writes to each single-value key from their revisions, for the serializability check."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import NamedTuple

from ostraka.checking._calls import Outcome
from ostraka.checking.transactions._anomaly import Anomaly, Phenomenon
from ostraka.checking.transactions._transaction import Key, ReadValue, Transaction, Value, Write
from ostraka.checking.transactions._versions import NOBODY, Read, Version, Versions, Writes, lost_updates


class _ExternalRead(NamedTuple):
    """An external read: a transaction's first read of a key that it had not written before."""

    reader: int
    key: Key
    value: Value | None
    revision: int | None


def register_versions(transactions: Sequence[Transaction]) -> tuple[Versions, list[Anomaly]]:
    """Infer the order of each key's writes, and find the isolation anomalies that need no search for cycles.

    Raises ValueError if a value was written to the same key twice, or if a read of a value has no revision.
    """
    return _Registers(transactions).analyze()


class _Registers:
    """Analyses one history of transactions on single values."""

    def __init__(self, transactions: Sequence[Transaction]) -> None:
        self._transactions = transactions
        self._writes = Writes(transactions)
        self._anomalies: list[Anomaly] = []
        self._reads: list[_ExternalRead] = []
        self._revisions: dict[tuple[Key, Value], int] = {}
        """The first revision that was reported for each value of each key."""
        acknowledged = [transaction.outcome is Outcome.OK for transaction in transactions]
        self._versions = Versions(transactions, acknowledged)

    def analyze(self) -> tuple[Versions, list[Anomaly]]:
        self._collect_reads()
        positions = self._order_versions()
        for reader, key, value, _ in self._reads:
            position = 0 if value is None else positions[key, value]
            self._versions.reads.append(Read(reader, key, position))
        self._anomalies += lost_updates(self._versions, self._writes)
        return self._versions, self._anomalies

    def _collect_reads(self) -> None:
        """Collect the reads of all committed transactions.

        A transaction with an unknown outcome counts as committed if a committed transaction read one of its writes, so
        the collection repeats until it finds no more such transactions.
        """
        happened = self._versions.happened
        pending = [number for number, took_effect in enumerate(happened) if took_effect]
        while pending:
            number = pending.pop()
            for step in self._transactions[number].steps:
                if isinstance(step, Write) and step.revision is not None:
                    self._record_revision(number, step.key, step.value, step.revision)

            for seen in self._external_reads(number):
                self._reads.append(seen)
                if seen.value is None:  # The initial state has no writer.
                    continue
                writer = self._check_read(seen, seen.value)
                if writer != NOBODY and self._transactions[writer].outcome is Outcome.UNKNOWN and not happened[writer]:
                    happened[writer] = True
                    pending.append(writer)

    def _external_reads(self, number: int) -> Iterator[_ExternalRead]:
        """Yield the first read by transaction `number` of each key that the transaction had not written before.

        Record an anomaly if a read contradicts the transaction's own earlier reads or writes.
        """
        # For each key, this has the value and the revision that a further read must return.
        expected: dict[Key, tuple[Value | None, int | None]] = {}
        for step in self._transactions[number].steps:
            if isinstance(step, Write):
                expected[step.key] = step.value, step.revision
            elif isinstance(step, ReadValue):
                if step.key not in expected:
                    yield _ExternalRead(number, step.key, step.value, step.revision)
                    expected[step.key] = step.value, step.revision
                value, revision = expected[step.key]
                if step.value != value or (step.revision is not None and step.revision != revision):
                    reason = (
                        f"the step `{step}` of transaction T1 contradicts the transaction's own earlier reads or writes"
                    )
                    self._report(Phenomenon.INTERNAL, [number], reason)

    def _check_read(self, seen: _ExternalRead, value: Value) -> int:
        """Record the isolation anomalies of the read `seen`, which returned `value`.

        Return the number of the transaction that wrote the value, or NOBODY if none did.
        """
        reader, key, _, revision = seen
        if revision is None:
            raise ValueError(
                f"the value {value!r} of key {key!r} was read without its revision: set revision in the ReadValue"
            )
        self._record_revision(reader, key, value, revision)

        writer = self._writes.writer(key, value)
        if writer == NOBODY:
            self._report(
                Phenomenon.GARBAGE_READ,
                [reader],
                f"transaction T1 read the value {value!r} of key {key!r}, which no transaction wrote",
            )
        elif writer == reader:
            reason = f"transaction T1 read the value {value!r} of key {key!r} before writing that value itself"
            self._report(Phenomenon.FUTURE_READ, [reader], reason)
        elif self._transactions[writer].outcome is Outcome.FAILED:
            reason = (
                f"transaction T1 read the value {value!r} of key {key!r}, but transaction T2, which "
                "wrote that value, was aborted"
            )
            self._report(Phenomenon.G1A, [reader, writer], reason)
        elif self._writes.values(writer, key)[-1] != value:
            reason = (
                f"transaction T1 read the value {value!r} of key {key!r}, an intermediate value that transaction T2 "
                "overwrote before it committed"
            )
            self._report(Phenomenon.G1B, [reader, writer], reason)
        return writer

    def _record_revision(self, number: int, key: Key, value: Value, revision: int) -> None:
        """Record that transaction `number` saw `value` of `key` at `revision`.

        Record an anomaly if a different revision was reported for the same value.
        """
        known = self._revisions.setdefault((key, value), revision)
        if known != revision:
            reason = (
                f"transaction T1 saw the value {value!r} of key {key!r} at revision {revision}, but the same write "
                f"was also seen at revision {known}"
            )
            self._report(Phenomenon.INCOMPATIBLE_ORDER, [number], reason)

    def _order_versions(self) -> dict[tuple[Key, Value], int]:
        """Sort the versions of each key by revision, and return the position of each version."""
        by_key: defaultdict[Key, list[tuple[int, Version]]] = defaultdict(list)
        for (key, value), revision in self._revisions.items():
            by_key[key].append((revision, Version(value, self._writes.writer(key, value))))

        positions: dict[tuple[Key, Value], int] = {}
        for key, versions in by_key.items():
            versions.sort(key=itemgetter(0))  # Only the revisions are compared, because values may have no order.
            for (revision, version), (next_revision, other) in pairwise(versions):
                if revision == next_revision:
                    writers = [writer for writer in (version.writer, other.writer) if writer != NOBODY]
                    reason = (
                        f"two different values of key {key!r}, {version.value!r} and {other.value!r}, "
                        f"both have revision {revision}"
                    )
                    self._report(Phenomenon.INCOMPATIBLE_ORDER, writers, reason)

            order = [version for _, version in versions]
            self._versions.orders[key] = order
            for position, version in enumerate(order, start=1):
                positions[key, version.value] = position
        return positions

    def _report(self, phenomenon: Phenomenon, numbers: Iterable[int], reason: str) -> None:
        transactions = tuple(self._transactions[number] for number in numbers)
        self._anomalies.append(Anomaly(phenomenon, transactions, (reason,)))
