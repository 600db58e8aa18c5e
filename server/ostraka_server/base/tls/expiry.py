"""Finds the CAs and the client certificates whose expiry will end a node's connections. See DESIGN.md."""

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from cryptography import x509

from ostraka._transport.tls import MadeOfFiles
from ostraka._util.clock import WallClock
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.tls.identities import Check
from ostraka_server.base.tls.node_names import VERDICTS_MAX, has_signed
from ostraka_server.base.tls.periods import CA_WARNING_S, WARNING_S, Validity

REMEMBERED_S: Final = 26 * 3600
"""How long a client's certificate is reported after its last use. This covers a job that connects once a day."""
REMEMBERED_MAX: Final = 1024

log = logging.getLogger("ostraka.tls")


def validity(certificate: x509.Certificate, warning_s: float = WARNING_S) -> Validity:
    """Return the validity of a certificate."""
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    return Validity(start.timestamp(), end.timestamp(), certificate.subject.rfc4514_string(), warning_s)


def path_to(trusted: Sequence[x509.Certificate], chain: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the certificates from the first one in `chain` to a trusted CA, or none if there is no such path.

    Of several copies of a CA, a trusted one is preferred, and then the one that lasts longest.
    """
    path = [chain[0]]
    unused = [*trusted, *chain[1:]]
    while path[-1] not in trusted:
        issuers = [ca for ca in unused if has_signed(ca, path[-1])]
        if not issuers:
            return []
        path.append(max(issuers, key=lambda ca: (ca in trusted, ca.not_valid_after_utc)))
        unused = [ca for ca in unused if ca not in issuers]
    return path


class _Report(NamedTuple):
    """The certificate that expires first in a client's chain, and the time until which it is reported."""

    certificate: Validity
    until: float


class ClientCertificates:
    """Remembers the clients that have recently presented a certificate that was near its expiry.

    A certificate is judged only when it is presented, so one that is renewed in time is never reported. It is reported
    until its subject presents a renewed one, until it expires, or for `REMEMBERED_S`.
    """

    def __init__(
        self, cas: Callable[[], Sequence[x509.Certificate]], wall: WallClock, check_node: Check | None = None
    ) -> None:
        """Follow the clients of the current `cas`. Peers that `check_node` accepts are nodes, and are ignored."""
        self._wall = wall
        self._check_node = check_node
        self._paths = MadeOfFiles((), lambda: lru_cache(VERDICTS_MAX)(partial(self._path, cas())), cas)
        """`_path` for the current CAs, with a cache that lasts until they change."""
        self._reports: dict[str, _Report] = {}
        """The clients that are reported, by their subject."""

    def observe(self, chain: bytes) -> None:
        """Record the certificate of a client that TLS has verified. `chain` is as for `Check`."""
        path_of = self._paths.get()
        path = path_of(chain)
        if not path:
            return

        now = self._wall.unix_ms() / 1000
        subject = path[0].subject
        first = _first_ending(path, now)
        if first is None:
            self._reports.pop(subject, None)
            return

        if subject not in self._reports:
            self._drop_old_reports(now)
            if len(self._reports) >= REMEMBERED_MAX:
                return
            details = fields(client=subject, certificate=first.subject, seconds_left=int(first.end - now))
            log.warning("client certificate expiring", extra=details)
        self._reports[subject] = _Report(first, until=min(first.end, now + REMEMBERED_S))

    def ending(self) -> list[Validity]:
        """Return the certificate that ends first for each client that is about to be rejected."""
        self._drop_old_reports(self._wall.unix_ms() / 1000)
        return [report.certificate for report in self._reports.values()]

    def _drop_old_reports(self, now: float) -> None:
        self._reports = {subject: report for subject, report in self._reports.items() if now < report.until}

    def _path(self, trusted: Sequence[x509.Certificate], chain: bytes) -> list[Validity]:
        """Return the validity of a client's certificate and of its CAs, or an empty list for any other peer."""
        is_node = self._check_node is not None and self._check_node(chain) == ""
        if is_node:
            return []
        try:
            path = path_to(trusted, x509.load_pem_x509_certificates(chain))
            if not path:
                return []
            client, *cas = path
            return [validity(client, WARNING_S), *(validity(ca, CA_WARNING_S) for ca in cas)]
        except ValueError, x509.InvalidVersion:  # OpenSSL accepts some certificates that `cryptography` rejects.
            return []


def _first_ending(path: Sequence[Validity], now: float) -> Validity | None:
    ending = [period for period in path if period.is_ending(now)]
    return min(ending, key=lambda period: period.end, default=None)
