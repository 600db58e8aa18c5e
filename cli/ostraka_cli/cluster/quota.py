"""The `quota` commands, which limit the size of key prefixes."""

import os

import click

from ostraka._util.parsing import numbers
from ostraka._util.phrases import exact_size
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output import phrases
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.printer import Note, Table
from ostraka_cli.common.parameters import as_bad_parameter
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka.v1.quota_pb2 import Quota


@click.group()
def quota() -> None:
    """Limit the storage that a key prefix may use.

    A prefix that has reached its quota rejects writes that add data. Reads, deletes, locks, renewals and other prefixes
    keep working.

    \b
    Examples:
      ostraka quota set orders/ 10GiB
      ostraka quota list
      ostraka quota remove orders/
    """


def _size(context: click.Context, parameter: click.Parameter, words: tuple[str, ...]) -> int:
    with as_bad_parameter():
        size = numbers.size(" ".join(words))
        if not 0 <= size < numbers.UINT64_LIMIT:
            raise ValueError(f"the size must be between 0 and 2**64 - 1 bytes; got {size}")
    return size


@quota.command("set")
@click.argument("prefix")
@click.argument("size", nargs=-1, required=True, metavar="SIZE", callback=_size)
@pass_session
def set_(session: Session, prefix: str, size: int) -> None:
    """Create a quota, or change its size.

    SIZE limits the total length of the current keys and values that start with PREFIX, in all shards. It is a number of
    bytes, or has the unit KiB, MiB, GiB or TiB. An empty PREFIX covers all keys.

    \b
    Examples:
      ostraka quota set orders/ 10GiB
      ostraka quota set "" 1.5TiB
    """
    prefix_bytes = os.fsencode(prefix)
    session.run(lambda client: client.set_quota(prefix_bytes, size))
    document = {**text_fields(prefix=prefix_bytes), "limit_bytes": size}
    session.print(document, f"The quota of {_quoted(prefix_bytes)} is {exact_size(size)}.")


@quota.command("list")
@pass_session
def list_(session: Session) -> None:
    """List the quotas and their usage.

    The state is "measuring" while the existing keys of a new quota are being counted.

    \b
    Example:
      ostraka quota list
    """
    quotas = session.run(lambda client: client.quotas())
    table = Table(("PREFIX", "QUOTA", "USED", "USE%", "STATE"), map(_row, quotas))
    none = Note("There are no quotas. Create one with `ostraka quota set PREFIX SIZE`.")
    session.print(list(map(as_json, quotas)), [table if quotas else none])


@quota.command()
@click.argument("prefix")
@pass_session
def remove(session: Session, prefix: str) -> None:
    """Remove a quota. The keys are not changed.

    The exit code is 1 if PREFIX has no quota.

    \b
    Example:
      ostraka quota remove orders/
    """
    prefix_bytes = os.fsencode(prefix)
    was_removed = session.run(lambda client: client.remove_quota(prefix_bytes))
    if not was_removed:
        raise Failure(f"the prefix {_quoted(prefix_bytes)} has no quota: see `ostraka quota list`", Exit.ABSENT)
    session.print(text_fields(prefix=prefix_bytes), f"Removed the quota of {_quoted(prefix_bytes)}.")


def _quoted(prefix: bytes) -> str:
    return f'"{printable(prefix)}"'


def _row(entry: Quota) -> tuple[str, ...]:
    used = entry.used_bytes
    limit = entry.limit_bytes
    return (
        printable(entry.prefix) or '""',
        exact_size(limit),
        phrases.size(used) if used >= 1 << 20 else exact_size(used),
        f"{100 * used // limit}%" if limit else "-",
        _state(entry),
    )


def _state(entry: Quota) -> str:
    if entry.exceeded:
        return "exceeded"
    return "measuring" if entry.measuring else "ok"
