"""The `certs` command, which creates the certificates and the configuration files of a cluster."""

import re
from collections.abc import Iterable, Sequence
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from ostraka._protocol.certificate_names import NODE_NAME
from ostraka._util import presence
from ostraka._util.extras import FOR_NODES, missing
from ostraka._util.parsing.addresses import several
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import note
from ostraka_cli.common.output.node_directories import CONFIGURATION, DEFAULT_CLUSTER, NodeDirectories
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.parameters import valid_name
from ostraka_cli.common.session import Failure, Session
lazy from ostraka_cli.access.certificate_authority import Authority, is_mismatched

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


class _Ca(NamedTuple):
    """The name of a CA's two files without their suffixes, and its subject."""

    stem: str
    name: str


_NODE_CA = _Ca("ca", "Ostraka nodes")
_CLIENT_CA = _Ca("client-ca", "Ostraka clients")

_ADVICE_ON_NEW_CAS = {
    _NODE_CA: "To add a node to an existing cluster, use the directory that has that cluster's ca.key instead.",
    _CLIENT_CA: "For a client of an existing cluster, use the directory that has its client-ca.key instead.",
}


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
        "Create a certificate and a directory for node NAME, which clients and nodes reach at these host names or IP "
        "addresses. It advertises the first one. May be repeated."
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
    "--cluster",
    type=valid_name,
    metavar="NAME",
    help=f"The name of the cluster. [default: that of the nodes in DIRECTORY, or {DEFAULT_CLUSTER}]",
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
    session: Session,
    directory: Path,
    nodes: tuple[Subject, ...],
    clients: tuple[Subject, ...],
    cluster: str | None,
    days: int,
    json: bool,
) -> None:
    """Create certificates and node settings in DIRECTORY.

    Each node gets the directory DIRECTORY/NAME, with its certificates, a complete node.toml, and the emergency token
    that all nodes share. Copy its files to /etc/ostraka on the node's server.

    The CA in ca.crt signs node certificates, and the CA in client-ca.crt signs client certificates. Each CA is created
    when it is first needed. Anyone who has ca.key or client-ca.key can issue certificates, so no node gets these files.

    To add a node to a cluster, run the command with only that node, in the directory that has the cluster's ca.key. The
    other certificates do not change, and the running nodes accept the new one.

    To renew certificates, run the command again with all nodes and clients before they expire. These reload
    the certificates without a restart once the new files are in place. The command never replaces a CA, the emergency
    token, or a node.toml that you have edited.

    \b
    Examples:
      ostraka certs certs --node n1=db1 --node n2=db2 --node n3=db3 --client admin
      ostraka certs certs --client shop
      ostraka certs certs --node n4=db4
    """
    problem = missing(FOR_NODES)
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)
    if not nodes and not clients:
        raise click.UsageError("specify at least one --node or --client to create a certificate for")

    missing_cas = [ca for ca in _ADVICE_ON_NEW_CAS if not presence.exists(directory / f"{ca.stem}.key")]
    earlier = {crt.stem for crt in directory.glob("*.crt")} - {_NODE_CA.stem, _CLIENT_CA.stem}
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        servers = NodeDirectories(directory, cluster) if nodes else None
        if servers is not None:
            _check_pairs(directory, set(servers.names) - {node.name for node in nodes})
        created = create_certificates(directory, nodes, clients, days)
        if servers is not None:
            if not presence.exists(directory / "client-ca.crt"):  # Every node.toml names this file.
                _authority(directory, _CLIENT_CA)
            servers.write(dict(nodes))
    except ValueError as error:
        raise Failure(str(error), Exit.REFUSED) from error

    for ca in missing_cas:
        if presence.exists(directory / f"{ca.stem}.key"):
            note(f"Created a new CA in {directory / ca.stem}.crt. {_ADVICE_ON_NEW_CAS[ca]}")
    named = {cert.name for cert in created}
    if earlier & named and (omitted := ", ".join(sorted(earlier - named))):
        note(f"Did not renew the certificates of {omitted}. To renew them, name them with --node or --client too.")
    lines = [] if servers is None else _report(directory, servers, [node.name for node in nodes])
    rows = [(cert.file, cert.name, f"{cert.expires:%Y-%m-%d}") for cert in created]
    document = [{"cert": str(cert.file), "name": cert.name, "expires": cert.expires.isoformat()} for cert in created]
    session.json |= json  # The option can also precede the command name.
    session.print(document, [Table(("CERTIFICATE", "NAME", "EXPIRES"), rows), *lines])


def _check_pairs(directory: Path, nodes: Iterable[str]) -> None:
    """Raise ValueError if a node's directory would get a certificate and a key with which the node cannot start."""
    for name in sorted(nodes):
        crt, key = directory / f"{name}.crt", directory / f"{name}.key"
        if is_mismatched(crt, key):
            raise ValueError(
                f"{key} does not match the certificate {crt}, as after an interrupted renewal; repeat that renewal, or "
                f"add --node {name}=HOST"
            )


def _report(directory: Path, servers: NodeDirectories, named: Sequence[str]) -> list[str]:
    """Return the lines that say where the directories of the `named` nodes belong, and note what they may lack."""
    for name in servers.edited:
        note(f"Kept {directory / name / CONFIGURATION}, because it has been edited.")
    for name in named:
        if neighbors := ", ".join(servers.sharing_host(name)):
            note(
                f"Node {name} shares its host with {neighbors}, so it has other ports and another data_dir. "
                f"If it replaces a node there, delete both nodes' directories in {directory}, and run this "
                "command again."
            )

    # Such a certificate is older than the directories, or its node has been removed.
    authority = _authority(directory, _NODE_CA)
    others = [crt.stem for crt in sorted(directory.glob("*.crt")) if crt.stem not in (_NODE_CA.stem, *servers.names)]
    unlisted = [name for name in others if authority.has_issued(directory / f"{name}.crt")]
    if unlisted:
        note(
            f"The nodes {', '.join(unlisted)} have no directory, so no {CONFIGURATION} lists them. If they belong to "
            "the cluster, name them with --node too. If they have been removed, delete their certificates."
        )
    return ["", *(f"Copy the files in {directory / name} to /etc/ostraka on the server of {name}." for name in named)]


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
        if name in (_NODE_CA.stem, _CLIENT_CA.stem):
            raise ValueError(f"the name {name} is reserved for a CA; choose another name")

    for_nodes = _issue(directory, nodes, days, _NODE_CA, extra_hosts=(NODE_NAME, *LOOPBACK))
    return [*for_nodes, *_issue(directory, clients, days, _CLIENT_CA)]


def _authority(directory: Path, ca: _Ca) -> Authority:
    """Load a CA from its files, or create it."""
    return Authority.load_or_create(directory / f"{ca.stem}.crt", directory / f"{ca.stem}.key", ca.name)


def _issue(
    directory: Path, subjects: Sequence[Subject], days: float, ca: _Ca, extra_hosts: Sequence[str] = ()
) -> list[_Issued]:
    """Write certificates that `ca` signs."""
    if not subjects:
        return []

    authority = _authority(directory, ca)
    issued = []
    for name, hosts in subjects:
        crt = directory / f"{name}.crt"
        key = directory / f"{name}.key"
        authority.check_issued(crt, key)
        expires = authority.sign(crt, key, name, (*hosts, *extra_hosts), days)
        issued.append(_Issued(crt, name, expires))
    return issued
