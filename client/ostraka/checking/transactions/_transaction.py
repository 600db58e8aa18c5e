"""The input of the serializability checks: recorded transactions, each a sequence of reads and writes (steps)."""

from collections.abc import Hashable
from dataclasses import dataclass

from ostraka._util.public import public
from ostraka.checking._calls import Recorded

type Key = Hashable
type Value = Hashable

_VALUES_SHOWN = 8


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class Append:
    """A transaction step that appends `value` to the list at `key`.

    The same value must not be appended to the same key twice in a recorded history.
    """

    key: Key
    value: Value

    def __str__(self) -> str:
        return f"append {self.key!r} {self.value!r}"


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class ReadList:
    """A transaction step that read the whole list at `key` and got `values`. Every key starts as an empty list."""

    key: Key
    values: tuple[Value, ...]

    def __str__(self) -> str:
        return f"read {self.key!r} -> {shortened(self.values)}"


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class Write:
    """A transaction step that sets `key` to `value`.

    The same value must not be written to the same key twice in a recorded history.
    """

    key: Key
    value: Value
    revision: int | None = None
    """The revision that the store assigned to this version. It is None if the transaction writes the key again, or if
    the store did not report it."""

    def __str__(self) -> str:
        return f"write {self.key!r} {self.value!r}" + ("" if self.revision is None else f" at {self.revision}")


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class ReadValue:
    """A transaction step that read `key`. `value` and `revision` are both None if the key had never been written."""

    key: Key
    value: Value | None
    revision: int | None = None
    """The revision of the version that was read. It may be None if the transaction wrote or read the key earlier."""

    def __str__(self) -> str:
        return f"read {self.key!r} -> {self.value!r}" + ("" if self.revision is None else f" at {self.revision}")


type Step = Append | ReadList | Write | ReadValue


@public("ostraka.checking.transactions")
@dataclass(frozen=True, slots=True)
class Transaction(Recorded):
    """One recorded transaction with its `steps` in execution order. Omit reads that returned no result.

    See `Recorded` for the process, the times and the outcome.
    """

    steps: tuple[Step, ...]

    def __str__(self) -> str:
        return f"p{self.process} {self.outcome.value}: {', '.join(map(str, self.steps))}"


def shortened(values: tuple[Value, ...]) -> str:
    """Format a list for an anomaly report. Only its last values are shown, because reads of it differ at the end."""
    shown = ", ".join(map(repr, values[-_VALUES_SHOWN:]))
    omitted = len(values) - _VALUES_SHOWN
    return f"[{shown}]" if omitted <= 0 else f"[...{omitted} more, {shown}]"
