"""Infers the order in which transactions appended to each list, for the serializability check.

A read of a list reveals all earlier versions, so the longest read of a key gives the key's whole order.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from ostraka.checking._calls import Outcome
from ostraka.checking.transactions._anomaly import Anomaly, Phenomenon
from ostraka.checking.transactions._transaction import Append, Key, ReadList, Transaction, Value, shortened
from ostraka.checking.transactions._versions import NOBODY, Read, Version, Versions, Writes, lost_updates


class _ExternalRead(NamedTuple):
    """An external read: the part of a list that a transaction read and that other transactions had written."""

    reader: int
    key: Key
    values: tuple[Value, ...]


def list_versions(transactions: Sequence[Transaction]) -> tuple[Versions, list[Anomaly]]:
    """Infer the order of each list's appends, and find the isolation anomalies that need no search for cycles.

    Raises ValueError if a value was appended to the same key twice.
    """
    return _Lists(transactions).analyze()


class _Lists:
    """Analyses one history of transactions on lists."""

    def __init__(self, transactions: Sequence[Transaction]) -> None:
        self._transactions = transactions
        self._writes = Writes(transactions)
        self._anomalies: list[Anomaly] = []
        self._reads: list[_ExternalRead] = []
        self._longest: dict[Key, _ExternalRead] = {}
        acknowledged = [transaction.outcome is Outcome.OK for transaction in transactions]
        self._versions = Versions(transactions, acknowledged)

    def analyze(self) -> tuple[Versions, list[Anomaly]]:
        self._collect_reads()

        # The longest read of a key gives the order of its versions.
        for key, seen in self._longest.items():
            writers = [self._writes.writer(key, value) for value in seen.values]
            self._versions.orders[key] = list(map(Version, seen.values, writers, strict=False))
            self._anomalies += self._element_anomalies(seen, writers)

        for seen in self._reads:
            self._record_read(seen)
        self._collect_unread()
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
            extended_keys = set()
            for number in pending:
                for seen in self._check_internal_reads(number):
                    self._reads.append(seen)
                    longest = self._longest.get(seen.key)
                    if longest is None or len(seen.values) > len(longest.values):
                        self._longest[seen.key] = seen
                        extended_keys.add(seen.key)

            # The writers of the elements that these reads have revealed took effect too.
            writers = {self._writes.writer(key, value) for key in extended_keys for value in self._longest[key].values}
            writers.discard(NOBODY)
            in_doubt = [writer for writer in writers if self._transactions[writer].outcome is Outcome.UNKNOWN]
            pending = sorted(writer for writer in in_doubt if not happened[writer])
            for number in pending:
                happened[number] = True

    def _check_internal_reads(self, number: int) -> list[_ExternalRead]:
        """Record an anomaly for each read of transaction `number` that contradicts its earlier reads or appends.

        Return, for each list that it read, the elements that other transactions had appended.
        """
        transaction = self._transactions[number]
        first_reads: dict[Key, tuple[Value, ...]] = {}
        appended: defaultdict[Key, tuple[Value, ...]] = defaultdict(tuple)
        for step in transaction.steps:
            if isinstance(step, Append):
                appended[step.key] += (step.value,)
            elif isinstance(step, ReadList):
                # A read must end with the transaction's own appends, and begin like its earlier reads.
                own = appended[step.key]
                own_start = max(0, len(step.values) - len(own))
                before = step.values[:own_start]
                ends_with_own = step.values[own_start:] == own
                if ends_with_own:
                    first_reads.setdefault(step.key, before)

                if not ends_with_own or first_reads[step.key] != before:
                    reason = (
                        f"transaction T1 read {shortened(step.values)} from the list {step.key!r}, which contradicts "
                        "its own earlier reads or appends"
                    )
                    self._report(Phenomenon.INTERNAL, [number], reason)
                elif before and self._writes.writer(step.key, before[-1]) == number:
                    reason = (
                        f"transaction T1 read {before[-1]!r} in the list {step.key!r} before "
                        "appending that value itself"
                    )
                    self._report(Phenomenon.FUTURE_READ, [number], reason)
        return [_ExternalRead(number, key, before) for key, before in first_reads.items()]

    def _element_anomalies(self, seen: _ExternalRead, writers: Sequence[int]) -> Iterator[Anomaly]:
        """Yield the anomalies in one read of a list, such as duplicates or elements from aborted transactions."""
        reader, key, values = seen
        if len(set(values)) < len(values):
            twice = next(value for at, value in enumerate(values) if value in values[:at])
            yield self._anomaly(
                Phenomenon.DUPLICATES,
                [reader],
                f"transaction T1 read the list {key!r} and found the element {twice!r} in it twice",
            )

        for value, writer in zip(values, writers, strict=True):
            if writer == NOBODY:
                yield self._anomaly(
                    Phenomenon.GARBAGE_READ,
                    [reader],
                    f"transaction T1 read the list {key!r} and found the element {value!r}, which no transaction wrote",
                )
            elif self._failed(writer):
                reason = (
                    f"transaction T1 read {value!r} in the list {key!r}, but transaction T2, which appended "
                    "that element, was aborted"
                )
                yield self._anomaly(Phenomenon.G1A, [reader, writer], reason)

        yield from self._order_anomalies(seen, writers)

        for (value, writer), (after, follower) in pairwise(zip(values, writers, strict=True)):
            if NOBODY not in (writer, follower) and self._failed(writer) and not self._failed(follower):
                reason = (
                    f"transaction T2 appended {after!r} to the list {key!r} directly after {value!r}, an element from "
                    "the aborted transaction T1"
                )
                yield self._anomaly(Phenomenon.DIRTY_UPDATE, [writer, follower], reason)

    def _order_anomalies(self, seen: _ExternalRead, writers: Sequence[int]) -> Iterator[Anomaly]:
        """Yield an anomaly if one transaction's appends appear out of order or with some of them skipped."""
        reader, key, values = seen
        counts: Counter[int] = Counter()  # The number of each writer's elements that the list has shown so far.
        for value, writer in zip(values, writers, strict=True):
            appended = self._writes.values(writer, key)
            # An element beyond its writer's appends is a duplicate or garbage, which `_element_anomalies` reports.
            expected = appended[counts[writer]] if counts[writer] < len(appended) else value
            if expected != value:
                reason = (
                    f"transaction T1 read {value!r} in the list {key!r} without {expected!r} before it, although "
                    "transaction T2 appended both in that order"
                )
                yield self._anomaly(Phenomenon.INCOMPATIBLE_ORDER, [reader, writer], reason)
                return
            counts[writer] += 1

    def _record_read(self, seen: _ExternalRead) -> None:
        """Record which version of a list a read returned, or an anomaly if it is not a prefix of the longest read."""
        reader, key, values = seen
        longest = self._longest[key]
        if values != longest.values[: len(values)]:
            reason = (
                f"transaction T1 read the list {key!r} as {shortened(values)} and transaction T2 read it as "
                f"{shortened(longest.values)}, but neither is a prefix of the other"
            )
            self._report(Phenomenon.INCOMPATIBLE_ORDER, [reader, longest.reader], reason)
            writers = [self._writes.writer(key, value) for value in values]
            self._anomalies += self._element_anomalies(seen, writers)
            return

        self._versions.reads.append(Read(reader, key, len(values)))
        if values:
            writer = self._writes.writer(key, values[-1])
            if writer not in (NOBODY, reader) and self._writes.values(writer, key)[-1] != values[-1]:
                reason = (
                    f"transaction T1 saw only part of transaction T2: it read {values[-1]!r} as the last element of "
                    f"the list {key!r}, but T2 appended more after it"
                )
                self._report(Phenomenon.G1B, [reader, writer], reason)

    def _collect_unread(self) -> None:
        """Collect the committed appends that no transaction read. They are ordered after all appends that were read."""
        placed = {(key, version.value) for key, order in self._versions.orders.items() for version in order}
        unread: defaultdict[Key, dict[int, None]] = defaultdict(dict)
        for key, value, writer in self._writes:
            if self._versions.happened[writer] and (key, value) not in placed:
                unread[key][writer] = None
        self._versions.unread = {key: list(writers) for key, writers in unread.items()}

    def _failed(self, number: int) -> bool:
        return self._transactions[number].outcome is Outcome.FAILED

    def _report(self, phenomenon: Phenomenon, numbers: Iterable[int], reason: str) -> None:
        self._anomalies.append(self._anomaly(phenomenon, numbers, reason))

    def _anomaly(self, phenomenon: Phenomenon, numbers: Iterable[int], reason: str) -> Anomaly:
        return Anomaly(phenomenon, tuple(self._transactions[number] for number in numbers), (reason,))
