"""Isolation anomalies, under their names in the literature.

These are Adya's phenomena (1999), detected from histories as in Elle (Kingsbury and Alvaro, 2020). G0, G1c and the
variants of G2 are dependency cycles, classified by the kinds of their edges. The other anomalies are visible in a few
reads, without a cycle.
"""

from dataclasses import dataclass
from enum import Enum

from ostraka._util.public import public
from ostraka.checking._picture import picture
from ostraka.checking.transactions._transaction import Transaction

ROW_CHARACTERS = 120
"""The length at which the description of a transaction is truncated in the report of an isolation anomaly."""


@public("ostraka.checking.transactions")
class Order(Enum):
    """The ordering guarantee to check for transactions, in addition to serializability."""

    DATA = ""
    """Check plain serializability: only the data that transactions read and write constrains their order."""
    PROCESS = "-process"
    """Check strong session serializability: each client's transactions must take effect in the order it ran them."""
    REALTIME = "-realtime"
    """A transaction that returned before another started comes first. This checks strict serializability."""


@public("ostraka.checking.transactions")
class Phenomenon(Enum):
    """A kind of transaction isolation anomaly, such as a lost update.

    `title` is its name, and `forbidden_by` is the weakest common isolation level that forbids it.
    """

    GARBAGE_READ = "garbage read", "every level"
    DUPLICATES = "duplicates", "every level"
    INCOMPATIBLE_ORDER = "incompatible order", "every level"
    INTERNAL = "internal", "every level"
    FUTURE_READ = "future read", "every level"
    DIRTY_UPDATE = "dirty update", "read uncommitted"
    G1A = "G1a", "read committed"  # A transaction has read a write of a failed transaction.
    G1B = "G1b", "read committed"  # A transaction has read an intermediate write of another one.
    LOST_UPDATE = "lost update", "snapshot isolation"
    G0 = "G0", "read uncommitted"  # All data dependencies of a cycle are write-write edges.
    G1C = "G1c", "read committed"  # A cycle has a write-read edge, but no read-write edge.
    G_SINGLE = "G-single", "snapshot isolation"  # A cycle has exactly one read-write edge.
    G_NONADJACENT = "G-nonadjacent", "snapshot isolation"  # A cycle has several, and no two are consecutive.
    G2_ITEM = "G2-item", "serializability"  # A cycle has consecutive read-write edges.

    def __init__(self, title: str, forbidden_by: str) -> None:
        self.title = title
        self.forbidden_by = forbidden_by


_STRONG = {Order.DATA: "", Order.PROCESS: "strong session ", Order.REALTIME: "strong "}


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class Anomaly:
    """One violation of transaction isolation, with the transactions involved. `str(anomaly)` is a readable report."""

    phenomenon: Phenomenon
    transactions: tuple[Transaction, ...]
    """The transactions involved. `reasons` refers to them as T1, T2 and so on, in this order."""
    reasons: tuple[str, ...]
    order: Order = Order.DATA
    """The ordering guarantee that a dependency cycle violates. It is DATA if data dependencies alone form the cycle."""

    @property
    def name(self) -> str:
        """The anomaly's name, with a suffix if it involves process or real-time order, as in `G-single-realtime`."""
        return self.phenomenon.title + self.order.value

    def __str__(self) -> str:
        level = f"{_STRONG[self.order]}{self.phenomenon.forbidden_by}"
        labelled = []
        for number, transaction in enumerate(self.transactions, start=1):
            label = f"T{number} {transaction}"
            if len(label) > ROW_CHARACTERS:
                label = label[:ROW_CHARACTERS] + "..."
            labelled.append((label, transaction))

        rows = picture(labelled, None)
        return "\n  ".join([f"isolation anomaly {self.name}, forbidden by {level}", *self.reasons, *rows])
