"""Certificates for tests, made as `ostraka certs` makes them."""

from __future__ import annotations

from pathlib import Path

from ostraka.cli.certificate_authority import Authority
from ostraka.cli.commands.certs import Subject, create_certificates

EXPIRED = -1 / 48
"""Days that a certificate holds which has expired half an hour ago."""


def made(directory: Path, *nodes: str, clients: tuple[str, ...] = (), days: float = 365) -> Path:
    """The directory, with authorities and a certificate for each of these nodes and clients."""
    directory.mkdir(exist_ok=True)
    create_certificates(directory, [Subject(node) for node in nodes], [Subject(client) for client in clients], days)
    return directory


def authority(directory: Path) -> Authority:
    """What signs the certificates of nodes there."""
    return Authority.load_or_create(directory / "ca.crt", directory / "ca.key", "")
