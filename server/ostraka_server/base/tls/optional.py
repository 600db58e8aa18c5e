"""The entry points for a node that may or may not use TLS. Only a node with a certificate imports `cryptography`."""

from typing import TYPE_CHECKING

from ostraka_server.base.config import Config

if TYPE_CHECKING:
    from ostraka_server.base.tls.certificates import Certificates


def certificates_of(config: Config) -> Certificates | None:
    """Return the certificates of a node, or None if it does not use TLS. Raises CertificateError."""
    if config.tls.cert is None:
        return None

    from ostraka_server.base.tls.certificates import Certificates
    from ostraka_server.base.tls.faults import Expected

    return Certificates(config.tls, Expected(config.node, config.advertise_client.host))


def replica_port_problem(config: Config) -> str:
    """Return why somebody other than a node could use this node's replica port, with the remedy, or else "".

    Any process that can use that port bypasses access control. This reads the CA files.
    """
    if config.tls.cert is not None:
        from ostraka_server.base.tls.certificates import shared_ca_problem  # `certificates_of` has loaded the module.

        return shared_ca_problem(config.tls)
    if config.listen_replica not in config.open_to_others:
        return ""
    return (
        f"the replica port listens on {config.listen_replica} without TLS, so anyone who can reach it can act as a "
        "node: set tls.cert, tls.key and tls.ca"
    )
