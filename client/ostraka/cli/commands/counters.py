"""The `increment` command, which adds to a counter atomically."""

from __future__ import annotations

import os

import click

from ostraka.cli.parameters import Fences, TimeToLive, fence_option
from ostraka.cli.session import Session, pass_session


@click.command()
@click.argument("key")
@click.option(
    "--by",
    type=click.IntRange(-(2**63), 2**63 - 1),
    default=1,
    metavar="N",
    help="Number to add, which may be negative. [default: 1]",
)
@click.option(
    "--ttl",
    type=TimeToLive(),
    metavar="SECONDS",
    help="Delete the key after this duration, unless it already has an expiry.",
)
@fence_option
@pass_session
def increment(session: Session, key: str, by: int, ttl: float | None, fence: Fences) -> None:
    """Add to the counter KEY atomically.

    The command prints the new value. A missing key counts as 0, and an existing key keeps its expiry. If the value is
    not a signed 64-bit decimal integer, or the sum would overflow, nothing is changed and the exit code is 4.

    With --json, the value is a string, as in `ostraka get`, because many parsers round integers above 2^53.

    \b
    Examples:
      ostraka increment visits
      ostraka increment stock/apples --by -3
      [ "$(ostraka increment alerts/disk --ttl 1h)" -le 5 ] && ./send-alert
    """
    value = session.run(lambda client: client.increment(os.fsencode(key), by, ttl=ttl, fence=fence))
    session.print({"value": str(value)}, str(value))
