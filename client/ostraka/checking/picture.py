"""Draws recorded calls as text bars on a timeline, for the reports of consistency violations."""

from __future__ import annotations

from collections.abc import Iterable

from .calls import Recorded

TEXT_BYTES = 24
"""The length in bytes at which a stored value is truncated in the report of a consistency violation."""


def picture(rows: Iterable[tuple[str, Recorded]], marked: Recorded | None) -> list[str]:
    """Return one line for each (label, call) in `rows`, with a bar from the call's invocation to its return.

    An arrow points at the call `marked`, if there is one. Horizontal distances show the order of events, not durations.
    A bar that ends in `>` belongs to a call with an unknown outcome.
    """
    rows = list(rows)
    events = {op.call for _, op in rows} | {op.returned for _, op in rows if op.returned is not None}
    column = {time: 3 * rank for rank, time in enumerate(sorted(events))}
    width = max(len(label) for label, _ in rows)
    drawn = []
    for label, op in rows:
        left = column[op.call]
        right = 3 * len(column) if op.returned is None else column[op.returned]
        bar = "|" + "-" * (right - left - 1) + ("" if left == right else ">" if op.returned is None else "|")
        drawn.append(f"{'->' if op is marked else '  '} {label:{width}}  {' ' * left}{bar}")
    return drawn


def text(value: bytes | None) -> str:
    """Format `value` for a report. A long value is truncated, and None is shown as "absent"."""
    if value is None:
        return "absent"
    return repr(value) if len(value) <= TEXT_BYTES else f"{value[:TEXT_BYTES]!r}..."
