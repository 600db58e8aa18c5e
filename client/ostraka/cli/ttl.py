"""Parses the time to live (TTL) of a lease or key in options and arguments."""

from __future__ import annotations

from typing import Any

import click

from ostraka.cli.times import Seconds


class TimeToLive(Seconds):
    """A parameter type that converts a duration to seconds and checks that it is a valid TTL."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        from ostraka._codec import ttl_of  # Deferred so that --help does not have to import protobuf.

        try:
            return ttl_of(super().convert(value, param, ctx))
        except ValueError as error:
            self.fail(str(error), param, ctx)
