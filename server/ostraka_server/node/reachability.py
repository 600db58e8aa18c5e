"""Finds the reasons why other nodes or clients could not use a node that starts. It opens no connection.

It compares the advertised addresses with `members`, and performs the TLS handshakes of a peer and of the SDK in memory.
`ostraka serve --check` fails on the errors. A starting node only logs them, because certificates are reloaded and
`members` can be outdated.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from ostraka._transport.tls import NOT_YET_VALID, client_contexts
from ostraka_server.base.config import ADVERTISED, Config
from ostraka_server.base.tls.handshakes import handshake, why_rejected
from ostraka_server.base.tls.identities import names_in

if TYPE_CHECKING:
    from ostraka_server.base.tls.certificates import Certificates


class Obstacle(NamedTuple):
    """A problem with its remedy. It is only a warning if the configuration can be intended."""

    message: str
    is_error: bool = True


def obstacles(config: Config, certificates: Certificates | None) -> Iterator[Obstacle]:
    """Yield what a starting node logs, and `ostraka serve --check` reports."""
    yield from _addresses_of_others(config)
    if certificates is None:
        return

    dialing = certificates.to_replicas.get()
    accepting = certificates.replicas.get()
    if why := why_rejected(dialing, accepting):
        remedy = "install a current certificate for both servers and clients from a CA in tls.ca"
        if why.startswith(NOT_YET_VALID):
            remedy = "synchronize the clocks, and issue the certificate again if the issuer's clock was ahead"
        yield Obstacle(f"the other nodes would reject {config.tls.cert} ({why}): {remedy}")
        return  # The handshakes of clients would only repeat this.

    names = names_in(handshake(dialing, accepting).getpeercert() or {})
    if config.node not in names:
        certified = ", ".join(sorted(names)) or "no name"
        yield Obstacle(
            f"the other nodes would reject {config.tls.cert}, because it is for "
            f"{certified}: install a certificate that includes the name {config.node}"
        )
    yield from _uncertified_hosts(config, certificates)


def _addresses_of_others(config: Config) -> Iterator[Obstacle]:
    owners = {
        address: member.node
        for member in config.members
        for address in (member.replica_address, member.client_address)
        if member.node != config.node
    }
    for setting in "advertise_replica", "advertise_client":
        address = getattr(config, setting)
        owner = owners.get(address)
        if owner is None:
            continue

        problem = f"{setting} is {address}, which members lists for node {owner}"
        remedy = f"set {setting} to the address of {config.node}"
        if config.is_in_members:
            yield Obstacle(f"{problem}: {remedy}, or correct members")
        else:  # A replacement may take over the address of a founder.
            yield Obstacle(f"{problem}: unless {owner} has stopped permanently or has moved, {remedy}", is_error=False)


def _uncertified_hosts(config: Config, certificates: Certificates) -> Iterator[Obstacle]:
    client = client_contexts(certificates.as_client).get()
    for kind in ADVERTISED:
        address = getattr(config, f"advertise_{kind}")
        if address is None or kind == "replica":  # Nodes verify each other's names, and not their hosts.
            continue

        if why := why_rejected(client, certificates.replicas.get(), address.host):
            yield Obstacle(
                f"clients would reject {config.tls.cert} at {address} ({why}): install a certificate that "
                f"includes {address.host}, or correct advertise_{kind}",
                is_error=kind == "client",  # Only the SDK always connects to the advertised address.
            )
