"""Isolation anomalies, under their names in the literature.

These are Adya's phenomena (1999), detected from histories as in Elle (Kingsbury and Alvaro, 2020). G0, G1c and the
variants of G2 are dependency cycles, classified by the kinds of their edges. The other anomalies are visible in a few
reads, without a cycle.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from ..picture import picture
from .transaction import Transaction

ROW_CHARACTERS = 120
"""The length at which a transaction is truncated in a report."""


class Order(Enum):
    """The order that a store promises to respect in addition to data dependencies."""

    DATA = ""
    """No additional order. This checks serializability."""
    PROCESS = "-process"
    """The order of each process's own transactions. This checks strong session serializability."""
    REALTIME = "-realtime"
    """A transaction that returned before another started comes first. This checks strict serializability."""


class Phenomenon(Enum):
    """A kind of anomaly. `title` is its name, and `forbidden_by` is the weakest common isolation level that forbids
    it."""

    GARBAGE_READ = "garbage read", "every level"
    DUPLICATES = "duplicates", "every level"
    INCOMPATIBLE_ORDER = "incompatible order", "every level"
    INTERNAL = "internal", "every level"
    FUTURE_READ = "future read", "every level"
    DIRTY_UPDATE = "dirty update", "read uncommitted"
    G1A = "G1a", "read committed"
    G1B = "G1b", "read committed"
    LOST_UPDATE = "lost update", "snapshot isolation"
    G0 = "G0", "read uncommitted"
    G1C = "G1c", "read committed"
    G_SINGLE = "G-single", "snapshot isolation"
    G_NONADJACENT = "G-nonadjacent", "snapshot isolation"
    G2_ITEM = "G2-item", "serializability"

    def __init__(self, title: str, forbidden_by: str) -> None:
        self.title = title
        self.forbidden_by = forbidden_by


_STRONG = {Order.DATA: "", Order.PROCESS: "strong session ", Order.REALTIME: "strong "}


@dataclass(frozen=True, slots=True)
class Anomaly:
    """One anomaly, with the transactions that exhibit it. `str(anomaly)` is a readable report."""

    phenomenon: Phenomenon
    transactions: tuple[Transaction, ...]
    """The transactions involved. `reasons` refers to them as T1, T2 and so on, in this order."""
    reasons: tuple[str, ...]
    order: Order = Order.DATA
    """For a cycle, the order that is needed in addition to data dependencies to close it."""

    @property
    def name(self) -> str:
        """The name of the phenomenon with the suffix of the order, such as `G-single-realtime`."""
        return self.phenomenon.title + self.order.value

    def __str__(self) -> str:
        level = f"{_STRONG[self.order]}{self.phenomenon.forbidden_by}"
        labels = (f"T{i} {transaction}" for i, transaction in enumerate(self.transactions, start=1))
        cut = (label if len(label) <= ROW_CHARACTERS else label[:ROW_CHARACTERS] + "..." for label in labels)
        rows = picture(list(zip(cut, self.transactions, strict=True)), None)
        return "\n  ".join([f"{self.name}, forbidden by {level}", *self.reasons, *rows])
