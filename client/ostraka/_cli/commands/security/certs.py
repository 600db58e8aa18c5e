"""The `certs` command, which creates TLS certificates for a cluster that has no CA of its own."""

import re
from collections.abc import Sequence
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from ostraka._cli.exits import Exit
from ostraka._cli.output.console import note
from ostraka._cli.output.printer import Table
from ostraka._cli.parameters import valid_name
from ostraka._cli.session import Failure, Session
from ostraka._protocol.certificate_names import NODE_NAME
from ostraka._util import presence
from ostraka._util.extras import FOR_NODES, missing
from ostraka._util.parsing.addresses import several
lazy from ostraka._cli.certificate_authority import Authority

LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""Loopback names, which are included in every node certificate."""

DAYS = 365
"""The default validity period of a certificate."""

_HOST_NAME = re.compile(r"[\w.*-]*[a-z_*-][\w.*-]*", re.ASCII | re.IGNORECASE)
"""A host name needs a character other than digits and dots, so that a malformed IP address is rejected."""


class Subject(NamedTuple):
    """The subject of a requested certificate: its name and, for a node, its host names and IP addresses."""

    name: str
    hosts: tuple[str, ...] = ()


class _Issued(NamedTuple):
    """A certificate that has been written."""

    file: Path
    name: str
    expires: datetime


if TYPE_CHECKING:
    _ParamType = click.ParamType[Subject]
else:  # ParamType is generic only from click 8.4 on.
    _ParamType = click.ParamType


class SubjectType(_ParamType):
    """Parses a name with optional hosts, such as `n1=db1.example,10.0.0.1`."""

    name = "name"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Subject:
        if isinstance(value, Subject):
            return value
        name, _, hosts = str(value).partition("=")
        name = valid_name(name)
        for host in several(hosts):
            if not _is_host(host):
                self.fail(
                    f"{host!r} is neither a host name nor an IP address: use a form such as db1.example "
                    "or 10.0.0.1, without a port",
                    param,
                    ctx,
                )
        return Subject(name, tuple(several(hosts)))


def _is_host(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return _HOST_NAME.fullmatch(text) is not None
    return True


@click.command()
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--node",
    "nodes",
    type=SubjectType(),
    metavar="NAME=HOST,...",
    multiple=True,
    help=(
        "Create a certificate for node NAME, valid for the host names or IP addresses that clients connect to. "
        "May be repeated."
    ),
)
@click.option(
    "--client",
    "clients",
    type=SubjectType(),
    metavar="NAME",
    multiple=True,
    help="Create a certificate for client NAME. May be repeated.",
)
@click.option(
    "--days",
    metavar="DAYS",
    type=click.IntRange(1, 3650),
    default=DAYS,
    show_default=True,
    help="Validity period of the certificates, in days.",
)
@click.option("--json", is_flag=True, help="Print the result as JSON.")
@click.pass_obj
def certs(
    session: Session, directory: Path, nodes: tuple[Subject, ...], clients: tuple[Subject, ...], days: int, json: bool
) -> None:
    """Create TLS certificates and their CAs in DIRECTORY.

    Use this command for development, or if you do not operate a certificate authority (CA). The CA in ca.crt signs node
    certificates, and the CA in client-ca.crt signs client certificates. Each CA is created when it is first needed.
    Anyone who has ca.key or client-ca.key can issue certificates, so do not copy these files to the nodes.

    To add a node to a cluster, run the command with only that node, in the directory that has the cluster's ca.key. The
    other certificates do not change, and the running nodes accept the new one.

    To renew certificates, run the command again with the same arguments before they expire. Nodes and clients reload
    the certificates without a restart once the new files are in place.

    \b
    Examples:
      ostraka certs certs --node n1=db1 --node n2=db2 --node n3=db3
      ostraka certs certs --client shop
      ostraka certs certs --node n4=db4
    \b
    Then add this to the configuration of node n1:
      [tls]
      ca = "ca.crt"
      cert = "n1.crt"
      key = "n1.key"
      client_ca = "client-ca.crt"  # without it, clients on other hosts need tokens
    """
    problem = missing(FOR_NODES)
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)
    if not nodes and not clients:
        raise click.UsageError("specify at least one --node or --client to create a certificate for")

    has_ca = presence.exists(directory / "ca.crt")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        created = create_certificates(directory, nodes, clients, days)
    except ValueError as error:
        raise Failure(str(error), Exit.REFUSED) from error

    if nodes and not has_ca:
        advice = "To add a node to an existing cluster, use the directory that has that cluster's ca.key instead."
        note(f"Created a new CA in {directory / 'ca.crt'}. {advice}")
    rows = [(cert.file, cert.name, f"{cert.expires:%Y-%m-%d}") for cert in created]
    document = [{"cert": str(cert.file), "name": cert.name, "expires": cert.expires.isoformat()} for cert in created]
    session.json |= json  # The option can also precede the command name.
    session.print(document, [Table(("CERTIFICATE", "NAME", "EXPIRES"), rows)])


def create_certificates(
    directory: Path, nodes: Sequence[Subject], clients: Sequence[Subject] = (), days: float = DAYS
) -> list[_Issued]:
    """Create TLS certificates for `nodes` and `clients`, and return the file, subject name and expiry time of each.

    Raises OSError if a file cannot be written. Raises ValueError if a name is repeated or reserved, or if the directory
    contains unrelated files with the same names.
    """
    names = [subject.name for subject in (*nodes, *clients)]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"{name} is specified twice; each node and client needs a unique name")
        if name in ("ca", "client-ca"):
            raise ValueError(f"the name {name} is reserved for a CA; choose another name")

    for_nodes = _issue(
        directory, nodes, days, ca_stem="ca", ca_name="Ostraka nodes", extra_hosts=(NODE_NAME, *LOOPBACK)
    )
    for_clients = _issue(directory, clients, days, ca_stem="client-ca", ca_name="Ostraka clients")
    return [*for_nodes, *for_clients]


def _issue(
    directory: Path,
    subjects: Sequence[Subject],
    days: float,
    *,
    ca_stem: str,
    ca_name: str,
    extra_hosts: Sequence[str] = (),
) -> list[_Issued]:
    """Write certificates that the CA in the files `ca_stem`.crt and `ca_stem`.key signs. Create that CA if needed."""
    if not subjects:
        return []

    authority = Authority.load_or_create(directory / f"{ca_stem}.crt", directory / f"{ca_stem}.key", ca_name)
    issued = []
    for name, hosts in subjects:
        crt = directory / f"{name}.crt"
        key = directory / f"{name}.key"
        authority.check_issued(crt, key)
        expires = authority.sign(crt, key, name, (*hosts, *extra_hosts), days)
        issued.append(_Issued(crt, name, expires))
    return issued
