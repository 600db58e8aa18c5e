"""The `lease` commands, which grant, renew, revoke and list leases."""

import click

from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.phrases import seconds
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.parameters import LEASE_ID, TimeToLive
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.aio import Client
lazy from ostraka.v1.lease_pb2 import LeaseInfo

COLUMNS = ("LEASE", "TTL", "LEFT", "OWNER", "LOCK", "KEYS")
KEYS_SHOWN = 3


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
@pass_session
def grant(session: Session, ttl: float) -> None:
    """Create a lease and print its ID.

    The lease expires after SECONDS unless it is renewed.
    """

    async def create(client: Client) -> int:
        new_lease = client.lease(ttl)
        await new_lease.grant(renew=False)
        return new_lease.id

    lease_id = session.run(create)
    session.print({"lease": str(lease_id)}, str(lease_id))


@lease.command()
@click.argument("lease", type=LEASE_ID)
@pass_session
def renew(session: Session, lease: int) -> int:
    """Reset LEASE to its full TTL.

    The command prints the remaining time in seconds. It exits with code 1 if the lease has expired or was revoked.
    """
    remaining = session.run(lambda client: client.lease(id=lease).renew())
    session.print({"remaining": remaining}, f"{remaining:.1f} s" if remaining else "there is no such lease")
    return Exit.OK if remaining else Exit.ABSENT


@lease.command()
@click.argument("lease", type=LEASE_ID)
@pass_session
def revoke(session: Session, lease: int) -> int:
    """Revoke LEASE and delete its keys.

    The command exits with code 1 if the lease has already expired or was revoked.
    """
    revoked = session.run(lambda client: client.lease(id=lease).revoke())
    session.print({"revoked": revoked}, "revoked" if revoked else "there is no such lease")
    return Exit.OK if revoked else Exit.ABSENT


@lease.command("list")
@pass_session
def list_(session: Session) -> None:
    """List all leases and their keys."""
    found = session.run(lambda client: client.leases())
    hidden = () if any(info.owner for info in found) else ("OWNER",)
    session.print(
        lambda: {"leases": [as_json(info) | {"lease": str(info.lease)} for info in found]},
        [Table(COLUMNS, map(_row, found), breakable=("LOCK", "KEYS"), hidden=hidden)],
    )


def _row(info: LeaseInfo) -> tuple[str, ...]:
    keys = " ".join(map(printable, info.keys[:KEYS_SHOWN]))
    if info.key_count > KEYS_SHOWN:
        keys += f" and {info.key_count - KEYS_SHOWN} more"
    ttl = f"{info.ttl_ms / 1000:g} s"
    return str(info.lease), ttl, seconds(info.remaining_ms), printable(info.owner), printable(info.lock), keys
