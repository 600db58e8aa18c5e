"""The `etcd` commands, which enable etcd's API, show its state, and import the data of an etcd cluster."""

import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO

import click

from ostraka._protocol.etcd_prefix import DEFAULT_PREFIX
from ostraka._util.phrases import counted, duration
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.progress import status_display
from ostraka_cli.common.parameters import FileType, PathType, as_usage_error
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka._core.state.base import core_of
lazy from ostraka._protocol.tokens import Secret
lazy from ostraka._transport.grpc import GrpcTransport
lazy from ostraka._transport.tls import Tls
lazy from ostraka._util.parsing.decoding import NotText, decoded
lazy from ostraka.aio import Client
lazy from ostraka.v1.cluster_pb2 import EtcdStatusResponse
lazy from ostraka_cli.etcd.check import Checked, check_import
lazy from ostraka_cli.etcd.connection import Etcd, Login, SourceError, SourceUnavailable, parse_endpoints
lazy from ostraka_cli.etcd.importer import ImportIncomplete, ImportRejected, Show, abandon_import, import_etcd


@click.group()
def etcd() -> None:
    """Enable or inspect etcd's v3 API, or import from etcd.

    Nodes serve the API on the addresses in the settings listen_etcd and listen_etcd_http.

    \b
    Examples:
      ostraka etcd enable
      ostraka etcd status
      ostraka etcd import etcd1:2379
    """


@etcd.command()
@click.option(
    "--prefix", default=DEFAULT_PREFIX.decode(), show_default=True, help="Store etcd's keys under this key prefix."
)
@pass_session
def enable(session: Session, prefix: str) -> None:
    """Enable etcd's API on a key prefix.

    The prefix becomes a shard of its own that is never split. This cannot be undone, and the prefix cannot be changed
    later. No shard may start inside the prefix, so an empty prefix needs a cluster with one shard. It is safe to repeat
    the command, for example after it was interrupted.

    \b
    Examples:
      ostraka etcd enable
      ostraka etcd enable --prefix kubernetes/
    """
    _show(session, session.run(lambda client: client.enable_etcd(os.fsencode(prefix))))


@etcd.command()
@pass_session
def status(session: Session) -> None:
    """Show whether etcd's API is enabled, and on which prefix.

    \b
    Example:
      ostraka etcd status
    """
    _show(session, session.run(lambda client: client.etcd_status()))


@etcd.command("import")
@click.argument("endpoint", required=False)
@click.option("--etcd-ca", type=PathType(path_type=Path), help="Verify etcd with the CA certificates in this file.")
@click.option("--etcd-cert", type=PathType(path_type=Path), help="Client certificate for etcd.")
@click.option("--etcd-key", type=PathType(path_type=Path), help="Private key of that certificate.")
@click.option("--etcd-user", metavar="NAME", help="Log in to etcd as this user, who must be able to read all keys.")
@click.option(
    "--etcd-password-file",
    type=FileType("rb"),
    help="File with the user's password, or - for standard input. By default, the command prompts for it.",
)
@click.option("--check", is_flag=True, help="Only report the obstacles and the expected duration. Writers can run.")
@click.option("--abandon", is_flag=True, help="Discard an unfinished import, and open the empty prefix again.")
@pass_session
def import_(
    session: Session,
    endpoint: str | None,
    etcd_ca: Path | None,
    etcd_cert: Path | None,
    etcd_key: Path | None,
    etcd_user: str | None,
    etcd_password_file: BinaryIO | None,
    check: bool,
    abandon: bool,
) -> None:
    """Copy the keys and leases of etcd into the empty etcd prefix.

    ENDPOINT is a client URL of etcd, or a comma-separated list of them. Stop every program that writes to etcd first:
    the import fails if a key changes meanwhile, unless its lease has ended. Keys keep their revisions, versions and
    leases, and later revisions are higher than etcd's. The history, users and roles are not copied.

    The prefix rejects all requests until the copy has been verified. If the import is interrupted, run it again.

    Run it with --check before you stop the writers. That changes nothing, and exits with 4 if the import would fail.

    \b
    Examples:
      ostraka etcd import --check http://etcd1:2379
      ostraka etcd import http://etcd1:2379,http://etcd2:2379
      ostraka etcd import etcd1 --etcd-ca ca.crt --etcd-cert client.crt --etcd-key client.key
      ostraka etcd import --abandon
    """
    has_endpoint = endpoint is not None
    if has_endpoint == abandon:
        raise click.UsageError("pass either the ENDPOINT of etcd or --abandon")
    if abandon and check:
        raise click.UsageError("--check needs the ENDPOINT of etcd, and cannot be combined with --abandon")
    if endpoint is None:
        _abandon(session)
        return

    with as_usage_error():
        tls = Tls(etcd_ca, etcd_cert, etcd_key)
        addresses, uses_tls = parse_endpoints(endpoint, has_tls_files=bool(tls.files))
        transport = GrpcTransport(tls=tls if uses_tls else None)
        login = _login(etcd_user, etcd_password_file)

    async def run[T](action: Callable[[Client, Etcd, Show], Awaitable[T]], client: Client) -> T:
        clock = core_of(client).clock
        try:
            with status_display(clock) as show:
                return await action(client, Etcd(transport, addresses, login, clock, session.timeout), show)
        finally:
            await transport.close()

    with _as_failure():
        if check:
            _report_check(session, session.run(partial(run, check_import)))
            return
        imported = session.run(partial(run, import_etcd))

    contents = f"{counted(imported.keys, 'key')} and {counted(imported.leases, 'lease')}"
    revisions = f"etcd's revision {imported.source_revision}. Ostraka continues at revision {imported.revision}"
    session.print(imported._asdict(), f"Imported and verified {contents} from {revisions}.")


def _report_check(session: Session, checked: Checked) -> None:
    """Print the result of --check, and fail if it has obstacles."""
    contents = f"{counted(checked.keys, 'key')} and {counted(checked.leases, 'lease')}"
    lines = [
        *(f"obstacle: {obstacle}" for obstacle in checked.obstacles),
        f"etcd has {contents}. Importing {counted(checked.size_bytes, 'byte')} will take about "
        f"{duration(checked.expected_seconds)}.",
    ]
    if checked.has_writers:
        lines.append("etcd has changed during the check. Stop every program that writes to it before the import.")
    if not checked.obstacles:
        lines.append("No obstacle was found.")
    session.print(checked._asdict(), "\n".join(lines))

    if checked.obstacles:
        found = counted(len(checked.obstacles), "obstacle")
        raise Failure(f"the import would fail because of {found}. No data was changed.", Exit.REFUSED)


def _abandon(session: Session) -> None:
    with _as_failure():
        abandoned = session.run(abandon_import)
    text = "Abandoned the import. The etcd prefix is empty." if abandoned else "There is no unfinished import."
    session.print({"abandoned": abandoned}, text)


def _login(user: str | None, password_file: BinaryIO | None) -> Login | None:
    """Return the credentials for etcd. Raises ValueError."""
    if user is None:
        if password_file is not None:
            raise ValueError("--etcd-password-file needs --etcd-user")
        return None
    if password_file is None and not sys.stdin.isatty():
        raise ValueError("--etcd-user needs a password: pass --etcd-password-file")
    try:
        if password_file is None:
            password = click.prompt("Password for etcd", hide_input=True, err=True)
        else:
            password = decoded(password_file.read()).rstrip("\r\n")
        (user + password).encode()  # This rejects the surrogates that stand for invalid bytes in an argument.
    except NotText as error:
        raise ValueError(f"cannot read the password file {getattr(password_file, 'name', '-')}: {error}") from None
    except UnicodeError:
        raise ValueError("the user's name and password must be valid UTF-8") from None
    return Login(user, Secret(password))


@contextmanager
def _as_failure() -> Iterator[None]:
    """Give each error of an import its exit code, and say in which state it has left the prefix."""
    try:
        yield
    except (ImportRejected, SourceError) as error:
        code = Exit.UNAVAILABLE if isinstance(error, SourceUnavailable) else Exit.REFUSED
        raise Failure(f"{error}. No data was changed.", code) from error
    except ImportIncomplete as error:
        raise Failure(
            f"import incomplete: {error}. The etcd prefix may reject all requests until you run the import again, or "
            "run `ostraka etcd import --abandon`.",
            Exit.UNKNOWN,
        ) from error


def _show(session: Session, response: EtcdStatusResponse) -> None:
    if response.enabled:
        keys = f"the prefix {printable(response.prefix)}" if response.prefix else "all keys"
        leader = f", led by {response.leader_node}" if response.leader_node else ""
        text = f"etcd's API is enabled on {keys} (shard {response.shard}{leader})"
    else:
        text = "etcd's API is not enabled: run `ostraka etcd enable`"
    session.print(as_json(response), text)
