"""Shows a progress bar on standard error if it is a terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Updating the bar costs about as much as a put, so updates are batched.
CALLS_PER_UPDATE = 256


@contextmanager
def progress(
    label: str, total: int | None, unit: str, calls_per_update: int = CALLS_PER_UPDATE
) -> Iterator[Callable[[int], None]]:
    """Show a progress bar, and yield a function that advances it by a given amount.

    `total` is the expected amount in `unit`, or None if it is unknown. The bar is updated once in `calls_per_update`
    calls.
    """
    if not sys.stderr.isatty():
        yield lambda done: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = (TextColumn(label), BarColumn(), TaskProgressColumn(), TextColumn(f"{{task.completed:,.0f}} {unit}"))
    with Progress(*columns, TimeElapsedColumn(), console=Console(stderr=True)) as bar:
        task = bar.add_task(label, total=total)
        calls = unreported = 0

        def advance(done: int) -> None:
            nonlocal calls, unreported
            calls, unreported = calls + 1, unreported + done
            if calls % calls_per_update == 0:
                bar.advance(task, unreported)
                unreported = 0

        try:
            yield advance
        finally:
            bar.advance(task, unreported)
