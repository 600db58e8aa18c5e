"""Shows a progress bar if standard error is a terminal, and otherwise prints a line periodically."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from tests.simulation.swarm import Size, Summary

REPORT_EVERY = 100
"""The number of runs between two lines."""


@contextmanager
def progress(label: str, size: Size) -> Iterator[Callable[[Summary], None]]:
    """Yield a function that updates the display from the current summary."""
    if not sys.stderr.isatty():
        yield _print_periodically
        return
    columns = (TextColumn(label), BarColumn(), TextColumn("{task.fields[so_far]}"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(label, total=size.amount, so_far="")

        def update(summary: Summary) -> None:
            bar.update(task, completed=size.done(summary), so_far=_so_far(summary))

        yield update


def _print_periodically(summary: Summary) -> None:
    if summary.runs % REPORT_EVERY == 0:
        seeds = "".join(f" SEED={outcome.plan.seed}" for outcome in summary.failed[-5:])
        sys.stderr.write(f"{summary.subject.tier}: {_so_far(summary)}{seeds}\n")


def _so_far(summary: Summary) -> str:
    return f"{summary.runs:,} seeds, {summary.hours:.2f} h simulated, {len(summary.failed)} failed"
