"""The `expire` and `ttl` commands, which change and show when a key expires."""

import math
import os

import click

from ostraka_cli.common.exits import Exit
from ostraka_cli.common.fences import Fences, fence_option
from ostraka_cli.common.parameters import TimeToLive
from ostraka_cli.common.session import Session, pass_session


@click.command()
@click.argument("key")
@click.argument("seconds", type=TimeToLive(), required=False)
@click.option("--never", is_flag=True, help="Make the key permanent.")
@fence_option
@pass_session
def expire(session: Session, key: str, seconds: float | None, never: bool, fence: Fences) -> Exit:
    """Set or remove the expiry of KEY.

    The key is deleted after SECONDS, which is a duration such as 90 or 30min. This replaces its current expiry or
    lease, and keeps its value. If the key does not exist, the command exits with code 1.

    \b
    Examples:
      ostraka expire session/7 30min
      ostraka expire session/7 --never
    """
    has_seconds = seconds is not None
    if has_seconds == never:
        raise click.UsageError("specify either SECONDS or --never, but not both")
    exists = session.run(lambda client: client.expire(os.fsencode(key), seconds, fence=fence))
    session.print({"exists": exists}, "updated" if exists else "there is no such key")
    return Exit.OK if exists else Exit.ABSENT


@click.command()
@click.argument("key")
@pass_session
def ttl(session: Session, key: str) -> Exit:
    """Print the time until KEY expires.

    The time is printed in whole seconds, rounded up, or as `none` if the key is permanent. With --json, it includes
    milliseconds, or is null. If the key does not exist, the command prints nothing and exits with code 1.

    \b
    Examples:
      ostraka ttl session/7
      ostraka ttl session/7 --json
    """
    remaining = session.run(lambda client: client.ttl(os.fsencode(key)))
    if remaining is None:
        return Exit.ABSENT
    if math.isinf(remaining):
        session.print({"remaining": None}, "none")
    else:
        session.print({"remaining": remaining}, str(math.ceil(remaining)))
    return Exit.OK
