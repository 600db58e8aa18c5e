"""Draws recorded calls as text bars on a timeline, for the reports of consistency violations."""

from collections.abc import Iterable

from ostraka.checking._calls import Recorded

TEXT_BYTES = 24
"""The length in bytes at which a stored value is truncated in the report of a consistency violation."""
EVENT_COLUMNS = 3
"""The distance between two consecutive calls or returns on the timeline."""


def picture(rows: Iterable[tuple[str, Recorded]], marked: Recorded | None) -> list[str]:
    """Return one line for each (label, call) in `rows`, with a bar from the call's invocation to its return.

    An arrow points at the call `marked`, if there is one. Horizontal distances show the order of events, not durations.
    A bar that ends in `>` belongs to a call with an unknown outcome.
    """
    rows = list(rows)
    events = {op.call for _, op in rows} | {op.returned for _, op in rows if op.returned is not None}
    column = {time: EVENT_COLUMNS * rank for rank, time in enumerate(sorted(events))}
    width = max(len(label) for label, _ in rows)

    lines = []
    for label, op in rows:
        left = column[op.call]
        if op.returned is None:
            right = EVENT_COLUMNS * len(column)
            tip = ">"
        else:
            right = column[op.returned]
            tip = "|" if right > left else ""
        bar = "|" + "-" * (right - left - 1) + tip
        arrow = "->" if op is marked else "  "
        lines.append(f"{arrow} {label:{width}}  {' ' * left}{bar}")
    return lines


def text(value: bytes | None) -> str:
    """Format `value` for a report. A long value is truncated, and None is shown as "absent"."""
    if value is None:
        return "absent"
    return repr(value) if len(value) <= TEXT_BYTES else f"{value[:TEXT_BYTES]!r}..."
