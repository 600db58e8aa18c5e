"""Shows the progress of a command on standard error."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn
lazy from rich.table import Column

from ostraka_cli.common.output.console import note, printable
lazy from ostraka._util.clock import Clock

# Updating the bar costs about as much as a put, so updates are batched.
CALLS_PER_UPDATE = 256

FIRST_LINE_S = 2.0
LINE_INTERVAL_S = 5.0
UNCHANGED_LINE_INTERVAL_S = 60.0


@contextmanager
def progress(
    label: str, total: int | None, unit: str, calls_per_update: int = CALLS_PER_UPDATE
) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if standard error is a terminal, and yield a function that advances it.

    `total` is the expected amount in `unit`, or None if it is unknown. The bar is updated once in `calls_per_update`
    calls.
    """
    if not sys.stderr.isatty():
        yield lambda done: None
        return
    columns = (TextColumn(label), BarColumn(), TaskProgressColumn(), TextColumn(f"{{task.completed:,.0f}} {unit}"))
    with Progress(*columns, TimeElapsedColumn(), console=Console(stderr=True)) as bar:
        task = bar.add_task(label, total=total)
        calls = 0
        unreported = 0

        def advance(done: int) -> None:
            nonlocal calls, unreported
            calls += 1
            unreported += done
            if calls % calls_per_update == 0:
                bar.advance(task, unreported)
                unreported = 0

        try:
            yield advance
        finally:
            bar.advance(task, unreported)


@contextmanager
def status_display(clock: Clock) -> Iterator[Callable[[float, str], None]]:
    """Yield a function that shows the completed fraction of a long operation, and one line about its state.

    A terminal gets a bar. A file or pipe gets an occasional line, so that a log shows what the operation waited for.
    """
    if not sys.stderr.isatty():
        yield _StatusLines(clock).show
        return
    state = TextColumn("{task.description}", markup=False, table_column=Column(ratio=1))
    columns = (BarColumn(20), TaskProgressColumn(), TimeElapsedColumn(), state)
    with Progress(*columns, console=Console(stderr=True), expand=True, refresh_per_second=5) as bar:
        task = bar.add_task("", total=1.0)
        # The bar would stop its clock at 100 %, although the last step may still be waiting.
        yield lambda fraction, text: bar.update(task, completed=min(fraction, 0.99), description=printable(text))
        bar.update(task, completed=1.0)


class _StatusLines:
    """Prints the state of an operation at intervals, which are longer while the state does not change."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._printed = ""
        self._printed_at = clock.now() + FIRST_LINE_S - LINE_INTERVAL_S  # The first line is due after `FIRST_LINE_S`.

    def show(self, fraction: float, text: str) -> None:
        line = f"{min(int(100 * fraction), 99):3} %  {printable(text)}"
        now = self._clock.now()
        interval_s = UNCHANGED_LINE_INTERVAL_S if line == self._printed else LINE_INTERVAL_S
        if now - self._printed_at >= interval_s:
            self._printed = line
            self._printed_at = now
            note(line)
