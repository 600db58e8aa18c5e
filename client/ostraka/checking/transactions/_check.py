"""The serializability checks: does a serial order of the recorded transactions explain everything they read?

A transaction with an unknown outcome took effect with all its writes if one of them was read, and is otherwise ignored.
It has no return time, so it precedes nothing in real time.

A failed transaction has no place in the order. If a transaction returns an error that depends on the data, record it as
successful, with the reads that the error implies.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ostraka._util.public import public
from ostraka.checking.transactions._anomaly import Anomaly, Order
from ostraka.checking.transactions._cycles import Cycle, find_cycles
from ostraka.checking.transactions._dependencies import dependency_graph
from ostraka.checking.transactions._lists import list_versions
from ostraka.checking.transactions._reasons import Reasons
from ostraka.checking.transactions._registers import register_versions
from ostraka.checking.transactions._transaction import Transaction
from ostraka.checking.transactions._versions import Versions

SHOWN = 8
"""The maximum number of isolation anomalies that `str(result)` describes in detail."""


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class Result:
    """The result of a serializability check. `str(result)` is a summary, followed by a report of each anomaly found."""

    transactions: int
    anomalies: tuple[Anomaly, ...]
    """The isolation anomalies found: one example of each kind of dependency cycle, and all anomalies of other kinds."""

    @property
    def ok(self) -> bool:
        """Whether the transactions passed the check, which means that no isolation anomaly was found."""
        return not self.anomalies

    def __str__(self) -> str:
        if self.ok:
            return f"no isolation anomaly in {self.transactions} transactions"
        names = ", ".join(dict.fromkeys(anomaly.name for anomaly in self.anomalies))
        shown = [str(anomaly) for anomaly in self.anomalies[:SHOWN]]
        return "\n".join(
            [f"isolation anomalies: {names} ({len(self.anomalies)} found in {self.transactions} transactions)", *shown]
        )


def check_lists(transactions: Sequence[Transaction], order: Order = Order.REALTIME) -> Result:
    """Check that transactions on append-only lists (`Append` and `ReadList` steps) are serializable.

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
    """Check that transactions on single values (`Write` and `ReadValue` steps) are serializable.

    Keys must never be deleted.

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
