"""Creates certificates for tests in the same way as `ostraka certs`."""

from pathlib import Path

from ostraka_cli.access.certificate_authority import Authority
from ostraka_cli.access.certs import Subject, create_certificates

EXPIRED = -1 / 48
"""The validity, in days, of a certificate that expired 30 minutes ago."""


def create_certs(directory: Path, *nodes: str, clients: tuple[str, ...] = (), days: float = 365) -> Path:
    """Create the CAs and a certificate for each node and client in `directory`, and return the directory."""
    directory.mkdir(exist_ok=True)
    create_certificates(directory, [Subject(node) for node in nodes], [Subject(client) for client in clients], days)
    return directory


def node_ca(directory: Path) -> Authority:
    """Return the CA that signs the node certificates in `directory`."""
    return Authority.load_or_create(directory / "ca.crt", directory / "ca.key", "")
