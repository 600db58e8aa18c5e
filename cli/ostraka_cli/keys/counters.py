"""The `increment` command, which adds to a counter atomically."""

import os

import click

from ostraka_cli.common.fences import Fences, fence_option
from ostraka_cli.common.parameters import TimeToLive
from ostraka_cli.common.session import Session, pass_session

_INT64 = click.IntRange(-(2**63), 2**63 - 1)


@click.command()
@click.argument("key")
@click.option(
    "--by",
    type=_INT64,
    default=1,
    metavar="N",
    help="Number to add, which may be negative. [default: 1]",
)
@click.option("--min", "minimum", type=_INT64, metavar="N", help="Reject a decrease that would end below N.")
@click.option("--max", "maximum", type=_INT64, metavar="N", help="Reject an increase that would end above N.")
@click.option(
    "--ttl",
    type=TimeToLive(),
    metavar="SECONDS",
    help="Delete the key after this duration, unless it already has an expiry.",
)
@fence_option
@pass_session
def increment(
    session: Session, key: str, by: int, minimum: int | None, maximum: int | None, ttl: float | None, fence: Fences
) -> None:
    """Add to the counter KEY atomically.

    The command prints the new value. A missing key counts as 0, and an existing key keeps its expiry. If the value is
    not a signed 64-bit decimal integer, or the sum would overflow, nothing is changed and the exit code is 4.

    If the sum would cross --min or --max, nothing is changed, the error has the current value, and the exit code is 8.

    With --json, the value is a string, as in `ostraka get`, because many parsers round integers above 2^53.

    \b
    Examples:
      ostraka increment visits
      ostraka increment stock/apples --by -3 --min 0
      [ "$(ostraka increment alerts/disk --ttl 1h)" -le 5 ] && ./send-alert
    """
    if minimum is not None and maximum is not None and minimum > maximum:
        raise click.UsageError(f"--min must not be greater than --max; got {minimum} and {maximum}")

    value = session.run(
        lambda client: client.increment(os.fsencode(key), by, min=minimum, max=maximum, ttl=ttl, fence=fence)
    )
    session.print({"value": str(value)}, str(value))
