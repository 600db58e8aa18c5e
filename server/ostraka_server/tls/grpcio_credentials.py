"""Selects the CAs for the engine grpcio, whose TLS library tries only one of several CAs with the same name."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509

from ostraka._transport.tls import MadeOfFiles
from ostraka._util.clock import WallClock
from ostraka_server.tls.pem import cas_in


class Pem(NamedTuple):
    """The CAs that a port trusts, which are empty if it requires no certificate, and its own certificate and key."""

    ca: bytes
    cert: bytes
    key: bytes


class GrpcCredentials[Made]:
    """Caches the gRPC credentials that `make` builds from PEM files, and keeps them current.

    A CA that is not valid now is left out while another one of its name is, because gRPC might try only that one.
    """

    def __init__(self, pem: MadeOfFiles[Pem], make: Callable[[Pem], Made], wall: WallClock) -> None:
        self._pem = pem
        self._make = make
        self._wall = wall
        self._cas = MadeOfFiles((), lambda: cas_in(pem.get().ca), pem.get)
        self._credentials = MadeOfFiles((), self._build, lambda: (pem.get(), self._left_out()))

    def get(self) -> Made:
        """Return the credentials for a new connection. They are the same object until the certificates change."""
        return self._credentials.get()

    def _build(self) -> Made:
        pem = self._pem.get()
        selected = pem.ca
        for block in self._left_out():
            selected = selected.replace(block, b"")
        return self._make(pem._replace(ca=selected))

    def _left_out(self) -> list[bytes]:
        now = datetime.fromtimestamp(self._wall.unix_ms() / 1000, UTC)

        def is_valid(ca: x509.Certificate) -> bool:
            return ca.not_valid_before_utc <= now < ca.not_valid_after_utc

        cas = self._cas.get()
        invalid = [ca for ca in cas if not is_valid(ca)]
        return [cas[ca] for ca in invalid if any(is_valid(other) and other.subject == ca.subject for other in cas)]
