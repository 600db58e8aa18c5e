"""The `certs` command, which creates the certificates and the configuration files of a cluster."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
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
from ostraka_cli.common.output.node_directories import CONFIGURATION, DEFAULT_CLUSTER, TOKEN, NodeDirectories
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.parameters import valid_name
from ostraka_cli.common.session import Failure, Session
lazy from ostraka_cli.access.certificate_authority import Authority, as_certified, is_mismatched, names_in

LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""Loopback names, which are included in every node certificate."""

_OF_EVERY_NODE = (NODE_NAME, *LOOPBACK)

DAYS = 365
"""The default validity period of a certificate."""

_HOST_NAME = re.compile(r"[\w.*-]*[a-z_*-][\w.*-]*", re.ASCII | re.IGNORECASE)
"""A host name needs a character other than digits and dots, so that a malformed IP address is rejected."""


class Subject(NamedTuple):
    """The subject of a requested certificate: its name and, for a node, its host names and IP addresses."""

    name: str
    hosts: tuple[str, ...] = ()
    """If there are none, the certificate keeps those of the one that it replaces."""
    required: Sequence[str] = ()
    """Further hosts, which the node's settings advertise."""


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
    dropped: Sequence[str]
    """The names and addresses that only the previous certificate had."""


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
        "addresses. It advertises the first one. Without hosts, an existing node keeps its own. May be repeated."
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
@click.option("--renew", is_flag=True, help="Renew all certificates in DIRECTORY, with their names and addresses.")
@click.option(
    "--retire",
    "retired",
    type=valid_name,
    metavar="NAME",
    multiple=True,
    help="Delete the files of node NAME, which has left the cluster, and remove it from the members of the others. May "
    "be repeated.",
)
@click.option("--new-token", is_flag=True, help="Replace the emergency token of all nodes.")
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
    renew: bool,
    retired: tuple[str, ...],
    new_token: bool,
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

    Use --renew before the certificates expire, and copy only the certificates and keys. Nodes and clients reload them
    without a restart. Use --retire after a node was removed, or replaced under another name, so that a restore does
    not wait for it.

    The command never replaces a CA, and keeps the settings that you have appended to a node.toml. If you have edited
    its other lines, the command leaves the file unchanged, and prints the lines that you need to change.

    \b
    Examples:
      ostraka certs certs --node n1=db1 --node n2=db2 --node n3=db3 --client admin
      ostraka certs certs --client shop
      ostraka certs certs --node n4=db4
      ostraka certs certs --retire n3
      ostraka certs certs --renew
    """
    problem = missing(FOR_NODES)
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)
    if not (nodes or clients or renew or retired or new_token):
        raise click.UsageError("specify at least one --node or --client, or one of --renew, --retire and --new-token")
    named = {subject.name for subject in (*nodes, *clients)}
    if both := named.intersection(retired):
        raise click.UsageError(f"{min(both)} cannot be retired and get a certificate; use two commands")

    missing_cas = [ca for ca in _ADVICE_ON_NEW_CAS if not presence.exists(directory / f"{ca.stem}.key")]
    earlier = {crt.stem for crt in directory.glob("*.crt")} - {_NODE_CA.stem, _CLIENT_CA.stem, *retired}
    if (renew or new_token) and not earlier:
        raise Failure(f"{directory} has no certificates; name the directory in which you created them", Exit.REFUSED)

    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        servers = NodeDirectories(directory, cluster) if nodes or renew or retired or new_token else None
        unnamed = earlier - named if renew else ()
        all_nodes = [*nodes, *map(Subject, _issued_by(directory, _NODE_CA, unnamed))]
        all_clients = [*clients, *map(Subject, _issued_by(directory, _CLIENT_CA, unnamed))]
        if servers is None:
            created = create_certificates(directory, (), all_clients, days)
        else:
            unchanged = set(servers.names) - {node.name for node in all_nodes} - set(retired)
            if renew:
                _check_all_renewed(directory, unchanged)
            _check_pairs(directory, unchanged)
            _check_retired(directory, servers, retired)
            if not new_token and any(servers.is_new(node.name) for node in nodes):
                servers.check_token()

            hosts = {node.name: _hosts_to_advertise(directory, servers, node) for node in nodes}
            all_nodes = [
                node._replace(required=servers.kept_hosts(node.name, may_move=bool(node.hosts))) for node in all_nodes
            ]
            created = create_certificates(directory, all_nodes, all_clients, days)
            _update(directory, servers, hosts, retired, new_token=new_token)
    except ValueError as error:
        raise Failure(str(error), Exit.REFUSED) from error

    for ca in missing_cas:
        if presence.exists(directory / f"{ca.stem}.key"):
            note(f"Created a new CA in {directory / ca.stem}.crt. {_ADVICE_ON_NEW_CAS[ca]}")
    _note_renewals(created, earlier, of_all=renew)
    lines: list[str] = []
    if servers is not None:
        _note_directories(directory, servers, [node.name for node in nodes])
        lines += _next_steps(directory, servers, {node.name for node in all_nodes}, new_token=new_token)
    lines += (f"Deleted the files of {name}. Destroy its key on its server too." for name in retired)

    session.json |= json  # The option can also precede the command name.
    _print_result(session, created, lines)


def _check_all_renewed(directory: Path, unchanged: Collection[str]) -> None:
    """Raise ValueError if a renewal of all certificates would leave those of some nodes unchanged."""
    if unchanged:
        raise ValueError(
            f"the certificates of {', '.join(sorted(unchanged))} cannot be renewed, because {directory} lacks them or "
            "the ca.key that has signed them; restore these files, or name the others with --node and --client"
        )


def _print_result(session: Session, created: Sequence[_Issued], next_steps: Sequence[str]) -> None:
    rows = [(cert.file, cert.name, f"{cert.expires:%Y-%m-%d}") for cert in created]
    table = [Table(("CERTIFICATE", "NAME", "EXPIRES"), rows)] if rows else []
    document = [{"cert": str(cert.file), "name": cert.name, "expires": cert.expires.isoformat()} for cert in created]
    session.print(document, [*table, *([""] if table and next_steps else []), *next_steps])


def _issued_by(directory: Path, ca: _Ca, names: Iterable[str]) -> list[str]:
    """Return those names whose certificates a CA has issued. A copy under another name does not count."""
    files = [directory / f"{name}.crt" for name in sorted(names)]
    if not files or not presence.exists(directory / f"{ca.stem}.key"):
        return []
    authority = _authority(directory, ca)
    return [crt.stem for crt in files if authority.has_issued(crt) and names_in(crt)[:1] == [crt.stem]]


def _check_pairs(directory: Path, nodes: Iterable[str]) -> None:
    """Raise ValueError if a node's directory would get a certificate and a key with which the node cannot start."""
    for name in sorted(nodes):
        crt, key = directory / f"{name}.crt", directory / f"{name}.key"
        if is_mismatched(crt, key):
            raise ValueError(
                f"{key} does not match the certificate {crt}, as after an interrupted renewal; repeat that renewal, or "
                f"add --node {name}"
            )


def _check_retired(directory: Path, servers: NodeDirectories, retired: Iterable[str]) -> None:
    """Raise ValueError unless all these names are those of nodes."""
    for name in retired:
        is_client = bool(_issued_by(directory, _CLIENT_CA, [name]))
        if is_client or not (servers.is_listed(name) or _issued_by(directory, _NODE_CA, [name])):
            raise ValueError(f"{directory} has no node {name}; its nodes are: {', '.join(servers.names) or 'none'}")


def _hosts_to_advertise(directory: Path, servers: NodeDirectories, node: Subject) -> Sequence[str]:
    """Return the hosts for a node's settings, or none if it keeps its address."""
    if node.hosts or not servers.is_new(node.name) or not _issued_by(directory, _NODE_CA, [node.name]):
        return node.hosts
    return [host for host in names_in(directory / f"{node.name}.crt")[1:] if host not in _OF_EVERY_NODE]


def _update(
    directory: Path,
    servers: NodeDirectories,
    hosts: Mapping[str, Sequence[str]],
    retired: Iterable[str],
    *,
    new_token: bool,
) -> None:
    """Change the directories of the nodes, once the certificates have been issued."""
    for name in retired:
        servers.retire(name)
        for suffix in ("key", "crt"):
            (directory / f"{name}.{suffix}").unlink(missing_ok=True)
    if new_token:
        servers.replace_token()
    if hosts and not presence.exists(directory / "client-ca.crt"):  # Every node.toml names this file.
        _authority(directory, _CLIENT_CA)
    servers.write(hosts)


def _note_renewals(created: Sequence[_Issued], earlier: set[str], *, of_all: bool) -> None:
    """Note what the new certificates lack, and which of the `earlier` ones a renewal has left out."""
    for cert in created:
        if cert.dropped:
            note(f"The certificate of {cert.name} is no longer valid for {', '.join(cert.dropped)}.")

    issued = {cert.name for cert in created}
    omitted = ", ".join(sorted(earlier - issued))
    if omitted and of_all:
        note(f"Did not renew the certificates of {omitted}, which no CA with a key here has issued for these names.")
    elif omitted and earlier & issued:
        note(f"Did not renew the certificates of {omitted}. To renew all certificates, use --renew.")


def _note_directories(directory: Path, servers: NodeDirectories, named: Sequence[str]) -> None:
    """Note what the directories of the nodes lack."""
    for name in servers.names:
        if edits := list(servers.edits_needed(name)):
            note(f"Kept {directory / name / CONFIGURATION}, because it has been edited. Make these changes in it:")
            for edit in edits:
                note(f"  {edit}")
    for name in named:
        if neighbors := ", ".join(servers.sharing_host(name)):
            note(
                f"Node {name} shares its host with {neighbors}, so it has other ports and another data_dir. "
                "If it replaces a node there, pass both nodes to --retire, and run this command again."
            )

    # Such a certificate is older than the directories, or its node has been removed.
    others = {crt.stem for crt in directory.glob("*.crt")} - {_NODE_CA.stem, *servers.names}
    if named and (unlisted := _issued_by(directory, _NODE_CA, others)):
        note(
            f"The nodes {', '.join(unlisted)} have no directory, so no {CONFIGURATION} lists them. If they belong to "
            "the cluster, name them with --node too. If they have been removed, pass them to --retire."
        )


def _next_steps(directory: Path, servers: NodeDirectories, issued: set[str], *, new_token: bool) -> Iterator[str]:
    """Yield the files to copy to each server. An existing one gets only those that have changed."""
    for name in servers.names:
        own = directory / name
        destination = f"/etc/ostraka on the server of {name}"
        if servers.is_new(name):
            yield f"Copy the files in {own} to {destination}."
            continue

        files = [f"{name}.crt", f"{name}.key"] if name in issued else []
        if name in servers.moved:
            files.append(CONFIGURATION)
        if new_token:
            files.append(TOKEN)
        if files:
            yield f"Copy only {', '.join(files)} from {own} to {destination}."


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

    for_nodes = _issue(directory, nodes, days, _NODE_CA, extra_hosts=_OF_EVERY_NODE)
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
    for name, hosts, required in subjects:
        crt = directory / f"{name}.crt"
        key = directory / f"{name}.key"
        authority.check_issued(crt, key)
        previous = names_in(crt)[1:] if presence.exists(crt) else []
        expires = authority.sign(crt, key, name, (*(hosts or previous), *required, *extra_hosts), days)
        current = names_in(crt)
        issued.append(_Issued(crt, name, expires, [host for host in previous if as_certified(host) not in current]))
    return issued
