"""Checks whether a serial order of all transactions explains their reads and respects the promised order."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from .anomaly import Anomaly, Order
from .cycles import Cycle, find_cycles
from .dependencies import dependency_graph
from .lists import list_versions
from .reasons import Reasons
from .registers import register_versions
from .transaction import Transaction
from .versions import Versions

SHOWN = 8
"""The maximum number of anomalies in the text of a result."""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a check. `str(result)` is a one-line summary, followed by reports of the anomalies."""

    transactions: int
    anomalies: tuple[Anomaly, ...]
    """One example of each phenomenon that is a cycle, and every occurrence of the other phenomena."""

    @property
    def ok(self) -> bool:
        """Whether no anomaly was found."""
        return not self.anomalies

    def __str__(self) -> str:
        if self.ok:
            return f"no anomaly in {self.transactions} transactions"
        names = ", ".join(dict.fromkeys(anomaly.name for anomaly in self.anomalies))
        shown = [str(anomaly) for anomaly in self.anomalies[:SHOWN]]
        return "\n".join([f"{names} ({len(self.anomalies)} found in {self.transactions} transactions)", *shown])


def check_lists(transactions: Sequence[Transaction], order: Order = Order.REALTIME) -> Result:
    """Check transactions that consist of `Append` and `ReadList` steps.

    Args:
        transactions: All recorded transactions, including those that failed or have an unknown outcome.
        order: The order that the store promises to respect. The default checks strict serializability.

    Returns:
        The result, with the anomalies that were found.

    Raises:
        ValueError: A value was appended to the same key twice.
    """
    versions, anomalies = list_versions(transactions)
    return Result(len(transactions), (*anomalies, *_cyclic(versions, order)))


def check_registers(transactions: Sequence[Transaction], order: Order = Order.REALTIME) -> Result:
    """Check transactions that consist of `Write` and `ReadValue` steps. Keys must never be deleted.

    Args:
        transactions: All recorded transactions, including those that failed or have an unknown outcome.
        order: The order that the store promises to respect. The default checks strict serializability.

    Returns:
        The result, with the anomalies that were found.

    Raises:
        ValueError: A value was written to the same key twice, or a read of a value has no revision.
    """
    versions, anomalies = register_versions(transactions)
    return Result(len(transactions), (*anomalies, *_cyclic(versions, order)))


def _cyclic(versions: Versions, order: Order) -> Iterator[Anomaly]:
    cycles = find_cycles(dependency_graph(versions, order), order)
    reasons = Reasons(versions, cycles)
    return (_anomaly(versions, cycle, reasons) for cycle in cycles)


def _anomaly(versions: Versions, cycle: Cycle, reasons: Reasons) -> Anomaly:
    transactions = tuple(versions.transactions[edge.source] for edge in cycle.edges)
    return Anomaly(cycle.phenomenon, transactions, tuple(reasons.of(cycle)), cycle.order)
