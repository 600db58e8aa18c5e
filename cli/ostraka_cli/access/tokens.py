"""The `token` commands, which create, list and revoke access tokens."""

from contextlib import nullcontext
from pathlib import Path

import click

from ostraka._core.routing.endpoints import token_path
from ostraka._protocol import tokens
from ostraka._util.clock import SystemWallClock
from ostraka.v1.access_pb2 import Token
from ostraka_cli.access.access_requests import (
    EXIT_CODES,
    change_json,
    named,
    report,
    request,
    token_file_of,
    warn_of_unconfirmed,
    warn_unless_enforced,
)
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.access import bare, shown, time_of, token_id, token_json
from ostraka_cli.common.output.printer import Note, Table
from ostraka_cli.common.parameters import PathType, Seconds, as_bad_parameter
from ostraka_cli.common.session import Session, pass_session


@click.group(epilog=EXIT_CODES)
def token() -> None:
    """Create, list and revoke access tokens.

    A token identifies a user. Pass its file to a command with --token-file or OSTRAKA_TOKEN_FILE, and to the SDK with
    token_file=. Running clients follow changes of that file.

    \b
    To replace a token without failing a request:
      ostraka token create checkout --ttl 90d --output checkout.token
      ostraka token list checkout
      ostraka token revoke ID-OF-THE-OLD-TOKEN
    """


@token.command()
@click.argument("user")
@click.option(
    "--ttl",
    type=Seconds(min=0, min_open=True),
    metavar="DURATION",
    help="Let the token expire after this time, such as 12h or 90d. By default, it never expires.",
)
@click.option("--label", default="", help="A note that `ostraka token list` shows.")
@click.option(
    "--output",
    type=PathType(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write the token to this file instead. Only its owner can read it.",
)
@pass_session
def create(session: Session, user: str, ttl: float | None, label: str, output: Path | None) -> None:
    """Create a token for USER, and print it.

    Standard output contains only the token, and its ID goes to standard error. The cluster stores only a hash, so the
    token cannot be shown again. Prefer --output to a redirection, which creates a file that others may be able to read.
    An existing FILE must be empty or contain a token that no other user has. It is replaced atomically.

    \b
    Examples:
      ostraka token create checkout --ttl 90d --output checkout.token
      ostraka token create checkout --label "web server 3" --output checkout.token
    """
    # The file is opened first, so that an unwritable path does not leave a valid token that nobody knows.
    with nullcontext() if output is None else token_file_of(session, user, output) as file:
        created = request(session, lambda access: access.create_token(user, ttl=ttl, label=label))
        if file is not None:
            file.write(f"{created.token}\n".encode())

    identity = {"id": created.id, "user": user}
    note = f"created token {created.id} for user '{shown(user)}'"
    if output is None:
        session.print({**identity, "token": created.token, **change_json(created.change)}, [created.token, Note(note)])
    else:
        session.print({**identity, **change_json(created.change)}, [Note(f"{note} in {shown(str(output))}")])
    warn_of_unconfirmed(created.change)
    warn_unless_enforced(created.change)


@token.command("list")
@click.argument("user", required=False)
@pass_session
def list_(session: Session, user: str | None) -> None:
    """List the IDs and expiry times of all tokens, or of those of USER.

    \b
    Examples:
      ostraka token list
      ostraka token list checkout --json
    """
    users = request(session, lambda access: access.policy()).users
    selected = users if user is None else [named(users, "user", user)]
    found = [(owner.name, stored) for owner in selected for stored in owner.tokens]
    rows = [
        (token_id(stored), bare(owner), time_of(stored.created_unix_ms), _expiry(stored), shown(stored.label))
        for owner, stored in found
    ]
    table = Table(("ID", "USER", "CREATED", "EXPIRES", "LABEL"), rows, breakable=("USER", "LABEL"))
    session.print({"tokens": [{"user": owner, **token_json(stored)} for owner, stored in found]}, [table])


def _expiry(stored: Token) -> str:
    if not stored.expires_unix_ms:
        return "never"
    time = time_of(stored.expires_unix_ms)
    has_expired = stored.expires_unix_ms <= SystemWallClock().unix_ms()
    return f"{time} (expired)" if has_expired else time


@token.command()
@click.argument("identity", metavar="[ID]", required=False)
@click.option("--file", metavar="FILE", help="Revoke the token that this file contains, instead of one with an ID.")
@pass_session
def revoke(session: Session, identity: str | None, file: str | None) -> Exit:
    """Revoke the token with this ID.

    Its clients are rejected from then on, and their watches end. The command exits with code 1 if there is no such
    token.

    \b
    Examples:
      ostraka token revoke 3f2a9c41d07be856
      ostraka token revoke --file leaked.token
    """
    if identity is not None and file is None:
        wanted = identity
    elif file is not None and identity is None:
        with as_bad_parameter():
            wanted = tokens.id_of(tokens.read(token_path(file)))
    else:
        raise click.UsageError("specify either ID or --file; `ostraka token list` shows the IDs")

    change = request(session, lambda access: access.revoke_token(wanted))
    report(session, change, f"revoked token {wanted}", f"there is no token with the ID {wanted}")
    return Exit.OK if change.changed else Exit.ABSENT
