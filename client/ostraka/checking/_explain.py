"""The report of a linearizability violation: the offending operation, the key's state, and a timeline diagram.

The history is not shrunk to a minimal failing set. Removing a put creates a violation of its own, so shrinking would be
unsound unless the earlier state were guessed.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ostraka._util.public import public
from ostraka.checking._calls import Outcome
from ostraka.checking._history import Kind, Operation
from ostraka.checking._picture import picture, text
from ostraka.checking._register import Effect, Register, Unread
from ostraka.checking._wgl import Search

ROWS = 16
"""The maximum number of operations in the timeline diagram of a linearizability violation."""
TAIL = 4
"""The number of operations preceding a violation that its report shows even if they do not overlap it in time."""


@public("ostraka.checking")
@dataclass(frozen=True, slots=True)
class Violation:
    """A linearizability violation on one key. `str(violation)` is a readable report.

    The history of `key` is linearizable until just before the operation `culprit` returned, and not after that.
    """

    key: bytes
    culprit: Operation
    order: tuple[Operation, ...]
    """The longest linearizable prefix of the history, in linearization order."""
    held: Register
    """The key's value and revision after the longest linearizable prefix of its history (`order`)."""
    window: tuple[Operation, ...]
    """The operations that the violation's report shows, in the order in which they started.

    They are the offending operation (`culprit`), the puts of its value, the operations that overlap it in time, and the
    last operations that could be linearized.
    """

    @staticmethod
    def of(key: bytes, history: Sequence[Operation], found: Search[Effect, Register]) -> Violation:
        """Build the violation for `key` from its `history` and the failed linearizability search `found`."""
        assert found.culprit is not None
        culprit = found.culprit.operation
        placed = tuple(effect.operation for effect in found.order)

        # The culprit and the puts of its value get up to half of the rows.
        writers = [op for op in history if _wrote(op, culprit.value)]
        shown = list(dict.fromkeys([culprit, *writers]))[: ROWS // 2]

        # The other rows go to the latest of the operations that overlap it or were linearized last.
        near = [op for op in history if _overlaps(op, found.culprit)]
        others = [op for op in dict.fromkeys([*near, *placed[-TAIL:]]) if op not in shown]
        others.sort(key=_call_time)
        free_rows = ROWS - len(shown)
        window = sorted([*shown, *others[-free_rows:]], key=_call_time)
        return Violation(key, culprit, placed, found.state, tuple(window))

    def __str__(self) -> str:
        held = _text(self.held.value)
        if self.held.exact:
            held += f" at revision {self.held.revision}"
        rows = picture(((describe(op), op) for op in self.window), self.culprit)
        return "\n".join(
            [
                f"key {self.key!r}: no sequential order of its operations explains {describe(self.culprit)}",
                *(f"  {hint}" for hint in self._hints()),
                f"  after the {len(self.order)} operations that can be linearized before the "
                f"offending one, the key is {held}",
                *(f"  {row}" for row in rows),
            ]
        )

    def _hints(self) -> Iterator[str]:
        """Yield likely causes of the linearizability violation, such as a read of a value that was never written."""
        if self.culprit.outcome is Outcome.UNKNOWN:
            yield (
                "the offending put has an unknown outcome, but it must have been applied, "
                "because a get returned its value"
            )
        if self.culprit.kind is not Kind.GET or self.culprit.value is None:
            return
        writers = [op for op in self.window if _wrote(op, self.culprit.value)]
        if not writers:
            yield "the get returned a value that no put wrote"
        elif all(op.outcome is Outcome.FAILED for op in writers):
            yield "the get returned a value that was written only by puts that failed"
        elif self.culprit.returned is not None and min(map(_call_time, writers)) > self.culprit.returned:
            yield "the get returned a value before any put of that value had started"


def describe(operation: Operation) -> str:
    """Return a one-line summary of `operation`, such as `p3 get -> b'a' at revision 7`."""
    summary = f"p{operation.process} {operation.kind.value}"
    if operation.kind is Kind.PUT:
        summary += f" {_text(operation.value)}"
    if operation.outcome is not Outcome.OK:
        return f"{summary} -> {operation.outcome.value}"
    if operation.kind is Kind.GET:
        summary += f" -> {_text(operation.value)}"
    elif operation.existed is not None:
        summary += " -> deleted" if operation.existed else " -> found nothing"
    else:
        summary += " -> ok"
    return summary if operation.revision is None else f"{summary} at revision {operation.revision}"


def _call_time(operation: Operation) -> float:
    return operation.call


def _overlaps(operation: Operation, culprit: Effect) -> bool:
    """Return whether `operation` could have taken effect at the same time as `culprit`."""
    ended = operation.returned is not None and operation.returned < culprit.call
    return not ended and operation.call <= culprit.before


def _wrote(operation: Operation, value: bytes | None) -> bool:
    return operation.kind is Kind.PUT and operation.value == value


def _text(value: bytes | Unread | None) -> str:
    return value.value if isinstance(value, Unread) else text(value)
