"""The `role` commands, which grant, revoke and show the permissions of roles."""

from collections.abc import Sequence

import click

from ostraka.v1.access_pb2 import ADMIN, AccessGrant, GetPolicyResponse, Role
from ostraka_cli.access.access_requests import EXIT_CODES, Keys, key_options, keys_of, named, report, request
from ostraka_cli.access.grant_checks import likely_mistake, overlaps, remainder
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output import access as output
from ostraka_cli.common.output.console import warn
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka._aio.access import role_with

type Grants = Sequence[AccessGrant]


@click.group(epilog=EXIT_CODES)
def role() -> None:
    """Grant, revoke and show the permissions of roles.

    \b
    Permissions:
      read     get, range, compare and watch a range of keys
      write    put and delete a range of keys
      lock     use the locks and elections whose names are in a range
      produce  add jobs to the queues whose names are in a range
      monitor  read the status of the cluster
      backup   take backups, which includes read on all keys and monitor
      admin    everything, including all other permissions on all keys

    \b
    Examples:
      ostraka role grant shop read,write,lock --prefix orders/
      ostraka role grant admins admin
      ostraka role show shop
    """


@role.command()
@click.argument("name", metavar="ROLE")
@click.argument("permissions")
@key_options
@pass_session
def grant(
    session: Session, name: str, permissions: str, key: str | None, range_end: str | None, prefix: str | None
) -> None:
    """Add PERMISSIONS to ROLE, which is created if it does not exist.

    PERMISSIONS are separated by commas. The permissions read, write, lock and produce need KEY, KEY with --range-end,
    or --prefix. The permissions monitor, backup and admin apply to the whole cluster.

    \b
    Examples:
      ostraka role grant shop read,write,lock --prefix orders/
      ostraka role grant shop read config/currency
      ostraka role grant readers read --prefix ''
      ostraka role grant dashboards monitor
    """
    keys = keys_of(key, range_end, prefix)
    what = _described(_parse_grants(name, permissions, keys))

    # The held grants are needed only to notice that a single KEY is the prefix of one of them.
    held_grants = [] if key is None else _held_grants(session, name)
    mistake = likely_mistake(keys, held_grants)
    change = request(session, lambda access: access.grant(name, permissions, **keys))
    if mistake is not None:
        warn(mistake)
    subject = f"role '{output.shown(name)}'"
    report(session, change, f"granted {what} to {subject}", f"{subject} already has {what}")


@role.command()
@click.argument("name", metavar="ROLE")
@click.argument("permissions")
@key_options
@pass_session
def revoke(
    session: Session, name: str, permissions: str, key: str | None, range_end: str | None, prefix: str | None
) -> Exit:
    """Remove PERMISSIONS from ROLE.

    The arguments are those of `ostraka role grant`. If the role has a permission on a larger range, it keeps the rest
    of that range, and the command prints what remains. A user keeps a permission that another of its roles grants.

    The command refuses to cut a likely mistake out of a larger grant: a key or prefix that ends in `*`, or a single
    key that is the prefix of the grant. It exits with code 1 if the role had none of the PERMISSIONS on these keys.

    \b
    Examples:
      ostraka role revoke shop write --prefix orders/archive/
      ostraka role revoke dashboards monitor
    """
    keys = keys_of(key, range_end, prefix)
    revoked_grants = _parse_grants(name, permissions, keys)
    held_grants = _held_grants(session, name)

    # A likely mistake is rejected only if it would cut a hole into a larger grant.
    partly_revoked = [held for held in held_grants for revoked in revoked_grants if _is_partly_revoked(held, revoked)]
    if partly_revoked:
        mistake = likely_mistake(keys, partly_revoked)
        if mistake is not None:
            raise click.UsageError(f"nothing was revoked, because {mistake}")
    change = request(session, lambda access: access.revoke(name, permissions, **keys))

    subject = f"role '{output.shown(name)}'"
    _warn_of_ineffective(subject, held_grants, revoked_grants)
    remaining = [part for revoked in revoked_grants for part in remainder(held_grants, revoked)]
    details = _remaining_lines(subject, remaining, revoked_grants)
    if_changed = "\n".join([f"revoked {_described(revoked_grants)} from {subject}", *details])
    if_unchanged = "\n".join(["nothing was revoked", *details])
    report(session, change, if_changed, if_unchanged, remaining=[output.grant_json(part) for part in remaining])

    # After a lost response, the repeated request reports no change although the first one has made it.
    had_any = any(overlaps(held, revoked) for held in held_grants for revoked in revoked_grants)
    return Exit.OK if change.changed or had_any else Exit.ABSENT


def _remaining_lines(subject: str, remaining: Grants, revoked_grants: Grants) -> list[str]:
    """Describe what a role still has of each revoked permission."""
    lines = [f"{subject} still has {line}" for line in output.grant_lines(remaining)]
    remaining_permissions = {part.permission for part in remaining}
    lost = [revoked for revoked in revoked_grants if revoked.permission not in remaining_permissions]
    return lines + [f"{subject} has no {output.permission_of(revoked)} permission left" for revoked in lost]


def _is_partly_revoked(held: AccessGrant, revoked: AccessGrant) -> bool:
    """Return whether `revoked` removes some keys of a held grant, but not all."""
    return overlaps(held, revoked) and next(remainder([held], revoked), None) is not None


def _warn_of_ineffective(subject: str, held_grants: Grants, revoked_grants: Grants) -> None:
    """Warn if a role lacked a permission that was revoked, or keeps it through the permission admin."""
    for revoked in revoked_grants:
        if not any(overlaps(held, revoked) for held in held_grants):
            warn(f"{subject} had no {_described([revoked])}; check the spelling unless you are repeating the command")

    has_admin = any(held.permission == ADMIN for held in held_grants)
    revokes_admin = any(revoked.permission == ADMIN for revoked in revoked_grants)
    if has_admin and not revokes_admin:
        warn(f"{subject} has the permission admin, which includes all others")


@role.command()
@click.argument("name", metavar="ROLE")
@pass_session
def remove(session: Session, name: str) -> Exit:
    """Remove ROLE, also from the users who have it.

    The command exits with code 1 if there is no such role.

    \b
    Example:
      ostraka role remove shop
    """
    change = request(session, lambda access: access.remove_role(name))
    report(session, change, f"removed role '{output.shown(name)}'", f"there is no role named '{output.shown(name)}'")
    return Exit.OK if change.changed else Exit.ABSENT


@role.command("list")
@pass_session
def list_(session: Session) -> None:
    """List all roles with their users and permissions.

    \b
    Example:
      ostraka role list --json
    """
    policy = request(session, lambda access: access.policy())
    users = _users_by_role(policy)
    rows = [_role_row(entry, users[entry.name]) for entry in policy.roles]
    table = Table(("ROLE", "USERS", "PERMISSIONS"), rows)
    session.print({"roles": [_role_json(entry, users[entry.name]) for entry in policy.roles]}, [table])


@role.command()
@click.argument("name", metavar="ROLE")
@pass_session
def show(session: Session, name: str) -> None:
    """Show the users and the permissions of ROLE.

    The command exits with code 1 if there is no such role.

    \b
    Example:
      ostraka role show shop
    """
    policy = request(session, lambda access: access.policy())
    entry = named(policy.roles, "role", name)
    users = _users_by_role(policy)[name]
    lines = [f"role: {output.bare(name)}", f"users: {output.listed(users)}", *output.permission_lines(entry.grants)]
    session.print(_role_json(entry, users), lines)


def _held_grants(session: Session, name: str) -> Grants:
    roles = request(session, lambda access: access.policy()).roles
    return [held for entry in roles if entry.name == name for held in entry.grants]


def _parse_grants(name: str, permissions: str, keys: Keys) -> Grants:
    """Return the grants that the arguments of `role grant` or `role revoke` describe. Raises UsageError."""
    try:
        return role_with(name, permissions, **keys).grants
    except ValueError as error:
        raise click.UsageError(output.shown(str(error))) from None


def _described(grants: Grants) -> str:
    return "; ".join(output.grant_lines(grants))


def _users_by_role(policy: GetPolicyResponse) -> dict[str, list[str]]:
    users: dict[str, list[str]] = {entry.name: [] for entry in policy.roles}
    for user in policy.users:
        for name in user.roles:
            users.setdefault(name, []).append(user.name)
    return users


def _role_row(entry: Role, users: Sequence[str]) -> tuple[str, ...]:
    return output.bare(entry.name), output.listed(users), _described(entry.grants) or "none"


def _role_json(entry: Role, users: Sequence[str]) -> dict[str, object]:
    return {"name": entry.name, "users": list(users), "grants": [output.grant_json(held) for held in entry.grants]}
