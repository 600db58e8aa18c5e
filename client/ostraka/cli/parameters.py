"""The options shared by read commands, which select the revision to read and the consistency level."""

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
    """Parses a revision number, or a position that covers several shards."""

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
            self.fail(
                (
                    f"{value!r} is neither a revision number nor a position (which starts with @; see `ostraka "
                    "position`)"
                ),
                param,
                ctx,
            )
        return super().convert(value, param, ctx)


REVISION = _Revision(1, (1 << 64) - 1)


class How(TypedDict):
    """The keyword arguments that the SDK's read methods share."""

    revision: int | Position | None
    at: datetime | None
    serializable: bool
    max_staleness: float | None


def _parsed(parse: Callable[[str], Parsed]) -> Callable[[click.Context, click.Parameter, str | None], Parsed | None]:
    return lambda context, parameter, text: None if text is None else parse(text)


def at_option(command: Command) -> Command:
    """Add the `--at` option to a command."""
    return click.option(
        "--at",
        callback=_parsed(moment),
        metavar="MOMENT",
        help=(
            "Use the state at a past time: a duration ago (10m, 1h30m) or a timestamp (2026-03-01T12:00, in "
            "local time unless it ends in Z or an offset such as +01:00)."
        ),
    )(command)


def read_options(command: Command) -> Command:
    """Add the read options to a command. `how` converts their values into arguments for the SDK."""
    command = click.option(
        "--max-staleness",
        callback=_parsed(duration),
        metavar="DURATION",
        help="Allow any node to respond if its data is at most this stale, such as 500ms, 10s or 5m.",
    )(command)
    command = click.option(
        "--serializable",
        is_flag=True,
        help="Allow any node to respond from its local data, which may be stale. This also works without a leader.",
    )(command)
    return click.option(
        "--revision", type=REVISION, metavar="REVISION", help="Read the state at this revision or position."
    )(at_option(command))


def how(
    revision: int | Position | None, at: datetime | None, serializable: bool, max_staleness: timedelta | None
) -> How:
    """Check the read options for conflicts, and return them as arguments for the SDK."""
    if revision is not None and at is not None:
        raise click.UsageError("--revision and --at cannot be combined")
    if serializable and max_staleness is not None:
        raise click.UsageError("--serializable and --max-staleness cannot be combined")
    seconds = None if max_staleness is None else max_staleness.total_seconds()
    return How(revision=revision, at=at, serializable=serializable, max_staleness=seconds)
