"""The options that reads have in common: which state they are of, and how recent it has to be."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar

import click

from ostraka.cli.times import duration, moment

if TYPE_CHECKING:
    from ostraka.position import Position

Command = TypeVar("Command", bound=Callable[..., object])
Parsed = TypeVar("Parsed")

LIMIT = click.IntRange(1, (1 << 64) - 1)


class _Revision(click.IntRange):
    """A number, or the position of several shards."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and value.strip().startswith("@"):
            from ostraka.position import Position

            try:
                return Position.parse(value.strip())
            except ValueError as error:
                self.fail(str(error), param, ctx)
        try:
            int(value)
        except ValueError:
            self.fail(f"{value!r} is neither a number nor a position, which begins with @", param, ctx)
        return super().convert(value, param, ctx)


REVISION = _Revision(1, (1 << 64) - 1)


class How(TypedDict):
    """What the SDK's reads take."""

    revision: int | Position | None
    at: datetime | None
    serializable: bool
    max_staleness: float | None


def _parsed(parse: Callable[[str], Parsed]) -> Callable[[click.Context, click.Parameter, str | None], Parsed | None]:
    return lambda context, parameter, text: None if text is None else parse(text)


def at_option(command: Command) -> Command:
    """Adds `--at`."""
    return click.option(
        "--at",
        callback=_parsed(moment),
        metavar="MOMENT",
        help="As it was so long ago (10m, 1h30m) or then (2026-03-01T12:00, local time; or with Z or +01:00).",
    )(command)


def read_options(command: Command) -> Command:
    """Adds the options; `how` makes of their values what the SDK takes."""
    command = click.option(
        "--max-staleness",
        callback=_parsed(duration),
        metavar="DURATION",
        help="Let any node answer whose state is at most so old: 500ms, 10s, 5m.",
    )(command)
    command = click.option(
        "--serializable",
        is_flag=True,
        help="Let any node answer from what it has, perhaps stale, also without a leader.",
    )(command)
    return click.option(
        "--revision", type=REVISION, metavar="REVISION", help="As it was at this revision, or position."
    )(at_option(command))


def how(
    revision: int | Position | None, at: datetime | None, serializable: bool, max_staleness: timedelta | None
) -> How:
    """The options' values, for the SDK."""
    if revision is not None and at is not None:
        raise click.UsageError("give either --revision or --at")
    if serializable and max_staleness is not None:
        raise click.UsageError("give either --serializable or --max-staleness")
    seconds = None if max_staleness is None else max_staleness.total_seconds()
    return How(revision=revision, at=at, serializable=serializable, max_staleness=seconds)
