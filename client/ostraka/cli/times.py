"""Parses times and durations in command-line options."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import click

from ostraka.parsing import durations, moments

Parsed = TypeVar("Parsed")


def duration(text: str) -> timedelta:
    """Parse a duration such as `5s`, `10 min` or `1h30m`. A bare number means seconds. Raises BadParameter."""
    return _option(lambda: durations.duration(text))


def moment(text: str) -> datetime:
    """Parse a past time, given as a duration before now or as a timestamp. Raises BadParameter."""
    return _option(lambda: moments.moment(text, datetime.now(UTC)))


class Seconds(click.FloatRange):
    """A parameter type that converts a duration to seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, str):
            value = duration(value).total_seconds()
        return float(super().convert(value, param, ctx))


def _option(parse: Callable[[], Parsed]) -> Parsed:
    try:
        return parse()
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
