"""Checks whether transactions are serializable, and names the isolation anomalies that it finds.

Example:
    steps = (Append(b"x", 1), ReadList(b"y", (2, 3)))
    result = check_lists([Transaction(process, call, returned, Outcome.OK, steps), ...])
    assert result.ok, str(result)
"""

from ostraka.checking.transactions._anomaly import Anomaly, Order, Phenomenon
from ostraka.checking.transactions._check import Result, check_lists, check_registers
from ostraka.checking.transactions._transaction import Append, ReadList, ReadValue, Step, Transaction, Write

__all__ = [
    "Anomaly",
    "Append",
    "Order",
    "Phenomenon",
    "ReadList",
    "ReadValue",
    "Result",
    "Step",
    "Transaction",
    "Write",
    "check_lists",
    "check_registers",
]
