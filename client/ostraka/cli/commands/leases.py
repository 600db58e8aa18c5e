"""The `lease` commands, which grant, renew, revoke and list leases."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ostraka.cli.commands.cluster import as_json
from ostraka.cli.exits import Exit
from ostraka.cli.output.console import printable, write, write_json, write_table
from ostraka.cli.session import Session, global_options
from ostraka.cli.ttl import TimeToLive

if TYPE_CHECKING:
    from ostraka.aio import Client

ID = click.IntRange(min=1, max=2**64 - 1)
"""A lease ID. JSON output shows it as a string, because many parsers round integers above 2**53."""


@click.group()
def lease() -> None:
    """Grant, renew, revoke and list leases.

    Keys that are attached to a lease are deleted when the lease expires or is revoked.

    \b
    Examples:
      id=$(ostraka lease grant 60)
      ostraka put workers/7 here --lease "$id"
      ostraka lease renew "$id"
      ostraka lease revoke "$id"
    """


@lease.command()
@click.argument("ttl", type=TimeToLive(), metavar="SECONDS")
@global_options
@click.pass_obj
def grant(session: Session, ttl: float) -> None:
    """Create a lease and print its ID.

    The lease expires after SECONDS unless it is renewed.
    """

    async def granted(client: Client) -> int:
        lease = client.lease(ttl)
        await lease.grant(renew=False)
        return lease.id

    given = session.run(granted)
    _tell(session, {"lease": str(given)}, b"%d\n" % given)


@lease.command()
@click.argument("lease", type=ID)
@global_options
@click.pass_obj
def renew(session: Session, lease: int) -> int:
    """Reset LEASE to its full TTL.

    The command prints the remaining time in seconds. It exits with code 1 if the lease has expired or was revoked.
    """
    left = session.run(lambda client: client.lease(id=lease).renew())
    _tell(session, {"remaining": left}, b"%.1f s\n" % left if left else b"there is no such lease\n")
    return Exit.OK if left else Exit.ABSENT


@lease.command()
@click.argument("lease", type=ID)
@global_options
@click.pass_obj
def revoke(session: Session, lease: int) -> int:
    """Revoke LEASE and delete its keys.

    The command exits with code 1 if the lease has already expired or was revoked.
    """
    revoked = session.run(lambda client: client.lease(id=lease).revoke())
    _tell(session, {"revoked": revoked}, b"revoked\n" if revoked else b"there is no such lease\n")
    return Exit.OK if revoked else Exit.ABSENT


@lease.command("list")
@global_options
@click.pass_obj
def list_(session: Session) -> None:
    """List all leases and their keys."""
    found = session.run(lambda client: client.leases())
    if session.json:
        write_json({"leases": [as_json(each) | {"lease": str(each.lease)} for each in found]})
        return
    rows = [
        (
            str(each.lease),
            f"{each.ttl_ms / 1000:g} s",
            f"{each.remaining_ms / 1000:.1f} s",
            printable(each.lock) if each.lock else "",
            " ".join(map(printable, each.keys[:3])) + (f" and {each.key_count - 3} more" if each.key_count > 3 else ""),
        )
        for each in found
    ]
    write_table(("LEASE", "TTL", "LEFT", "LOCK", "KEYS"), rows, breakable=("LOCK", "KEYS"))


def _tell(session: Session, document: dict[str, object], text: bytes) -> None:
    if session.json:
        write_json(document)
    else:
        write(text)
