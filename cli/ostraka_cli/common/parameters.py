"""The parameter types and groups of options that several commands share."""

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import IO, Any, BinaryIO, TypedDict

import click

from ostraka._util.parsing import durations, moments, paths
lazy from ostraka._protocol.codec import ttl_of
lazy from ostraka._protocol.position import Position

VALUE_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a message to a node. The node's own limit, `limits.value_bytes_max`, is lower."""


def stacked[Command: Callable[..., object]](*decorators: Callable[[Any], Any]) -> Callable[[Command], Command]:
    """Combine decorators into one, which acts as if they were written above a function in this order."""

    def decorate(command: Command) -> Command:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


@contextmanager
def as_bad_parameter() -> Iterator[None]:
    """Report a parser's ValueError as an invalid parameter, with the parser's message."""
    try:
        yield
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@contextmanager
def as_usage_error() -> Iterator[None]:
    """Report a ValueError as a usage error, with the same message."""
    try:
        yield
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def optional_bytes(text: str | None) -> bytes | None:
    """Return the bytes that were given as an optional argument."""
    return None if text is None else os.fsencode(text)


@as_bad_parameter()
def duration(text: str) -> timedelta:
    """Parse a duration such as `5s`, `10 min` or `1h30m`. A bare number means seconds. Raises BadParameter."""
    return durations.duration(text)


@as_bad_parameter()
def moment(text: str) -> datetime:
    """Parse a past time, given as a duration before now or as a timestamp. Raises BadParameter."""
    return moments.moment(text, datetime.now(UTC))


class Seconds(click.FloatRange):
    """A parameter type that converts a duration to seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, str):
            value = duration(value).total_seconds()
        return float(super().convert(value, param, ctx))

    def _describe_range(self) -> str:
        """Describe the bounds for --help. Without any bound, click would show `x<=None`."""
        return "" if self.min is None and self.max is None else super()._describe_range()


class TimeToLive(Seconds):
    """A parameter type that converts a duration to seconds and checks that it is a valid TTL."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        with as_bad_parameter():
            return ttl_of(super().convert(value, param, ctx))


class PathType(click.Path):
    """A `click.Path` that expands `~`, which shells leave unexpanded in `--file=~/x`.

    The `~` is kept if the literal path exists and contains one of the files named in `markers`.
    """

    def __init__(self, *markers: str, **options: Any) -> None:
        super().__init__(**options)
        self._markers = markers

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_expanded(value, *self._markers), param, ctx)


class FileType(click.File):
    """A `click.File` that expands `~`. The name `-` means standard input or standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> IO[Any]:
        return super().convert(_expanded(value), param, ctx)


@as_bad_parameter()
def _expanded(value: Any, *markers: str) -> Any:
    return str(paths.path(value, *markers)) if isinstance(value, str) and value.strip() else value


@as_bad_parameter()
def valid_name(text: str) -> str:
    """Check the name of a node or a client, and return it without surrounding whitespace. Raises BadParameter."""
    name = text.strip()
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        raise ValueError(
            f"{text!r} is not a valid name: use 1 to 63 characters from A-Z a-z 0-9 . _ -, starting with a letter or "
            "digit"
        )
    return name


def _check_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    if not name:  # The likely cause is an unset shell variable.
        raise click.BadParameter("the name of a lock, election or queue must not be empty")
    return name


name_argument = click.argument("name", callback=_check_name)

value_parameters = stacked(
    click.argument("value", required=False),
    click.option("--file", type=FileType("rb"), help="Use the exact contents of this file as the value."),
)


def read_value(value: str | None, file: BinaryIO | None) -> bytes:
    """Return the value that `value_parameters` specify. An oversized file is rejected without being read to its end."""
    if (value is None) == (file is None):
        raise click.UsageError("specify either VALUE or --file as the value to store, but not both")
    if value is not None and value != "-":
        return os.fsencode(value)
    data = (file or sys.stdin.buffer).read(VALUE_BYTES_MAX + 1)
    if len(data) > VALUE_BYTES_MAX:
        raise click.UsageError(
            f"the value is larger than {VALUE_BYTES_MAX >> 20} MiB, which no node accepts; split it across several keys"
        )
    return data


class _Revision(click.IntRange):
    """Parses a revision number, or a position (one revision per shard)."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and value.strip().startswith("@"):
            with as_bad_parameter():
                return Position.parse(value.strip())
        try:
            int(value)
        except ValueError:
            self.fail(
                f"{value!r} is neither a revision number nor a position (which starts with @; see `ostraka position`)"
            )
        return super().convert(value, param, ctx)


REVISION = _Revision(1, 2**64 - 1)
LEASE_ID = click.IntRange(1, 2**64 - 1)
"""A lease ID. JSON output shows it as a string, because many parsers round integers above 2**53."""


def check_selection(key: str | None, range_end: str | None, prefix: str | None) -> None:
    """Raise UsageError unless the arguments select either one key, a range or a prefix."""
    has_key = key is not None
    has_prefix = prefix is not None
    if has_key == has_prefix or (range_end is not None and not has_key):
        raise click.UsageError("specify exactly one of: KEY, KEY with --range-end, or --prefix")


type Revision = int | Position


class ReadOptions(TypedDict):
    """The command-line options that select a read's revision and consistency, as keyword arguments for the SDK."""

    revision: Revision | None
    at: datetime | None
    serializable: bool
    max_staleness: float | None


at_option = click.option(
    "--at",
    callback=lambda context, parameter, text: None if text is None else moment(text),
    metavar="MOMENT",
    help="Use the state at a past time: a duration ago (10m, 1h30m) or a timestamp (2026-03-01T12:00, in "
    "local time unless it ends in Z or an offset such as +01:00).",
)

read_options = stacked(
    click.option("--revision", type=REVISION, metavar="REVISION", help="Read the state at this revision or position."),
    at_option,
    click.option(
        "--serializable",
        is_flag=True,
        help="Allow any node to respond from its local data, which may be stale. This also works without a leader.",
    ),
    click.option(
        "--max-staleness",
        callback=lambda context, parameter, text: None if text is None else duration(text).total_seconds(),
        metavar="DURATION",
        help="Allow any node to respond if its data is at most this stale, such as 500ms, 10s or 5m.",
    ),
)
"""The options that select the revision to read and the consistency level."""


def check_read_options(read: ReadOptions) -> None:
    """Raise UsageError if --revision is combined with --at, or --serializable with --max-staleness."""
    if read["revision"] is not None and read["at"] is not None:
        raise click.UsageError("--revision and --at cannot be combined")
    if read["serializable"] and read["max_staleness"] is not None:
        raise click.UsageError("--serializable and --max-staleness cannot be combined")
