"""Parses the credentials of a client, and reads the node's own admin token."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from hmac import compare_digest
from math import inf
from pathlib import Path

from ostraka._shared import tokens
from ostraka.clock import Clock
from ostraka_server.logging_setup import fields

SCHEME = "bearer "

REREAD_S = 1.0
"""The admin token file is read at most this often."""

FILE_BYTES_MAX = 4096

log = logging.getLogger("ostraka.access")


class Credentials:
    """The credentials of one RPC or HTTP request. A token is hashed immediately, and its text is not kept.

    `authorization` has the values of all `authorization` headers. `certificate_names` are the names in a verified
    client certificate. `is_private` says whether the connection uses TLS or comes from a loopback address. `peer` is
    the client's address as `host:port`, without a host if that is unknown.
    """

    __slots__ = ("certificate_names", "flaw", "is_private", "peer", "token_hash")

    def __init__(
        self,
        authorization: Sequence[str] = (),
        certificate_names: Sequence[str] = (),
        *,
        is_private: bool = False,
        peer: str = "",
    ) -> None:
        self.peer = peer
        self.is_private = is_private
        self.certificate_names = () if authorization else certificate_names
        """It is empty if there is an `authorization` header, so that a bad token never falls back to a certificate."""
        self.token_hash = b""
        self.flaw = ""
        """Why the `authorization` header is unusable whatever the policy says. It never quotes the header."""
        if not authorization:
            return

        header = authorization[0]
        has_scheme = header[: len(SCHEME)].lower() == SCHEME
        token = header[len(SCHEME) :]
        if len(authorization) > 1:
            self.flaw = "the request has several `authorization` headers: send exactly one"
        elif not has_scheme or not tokens.is_well_formed(token):
            self.flaw = (
                "the `authorization` header is malformed: send `Bearer TOKEN`, with a token from `ostraka token create`"
            )
        elif not is_private and not peer.rpartition(":")[0]:  # Without a host, it may have been a loopback address.
            self.flaw = "the client's address is unknown, probably because it has disconnected: connect again"
        elif not is_private:
            self.flaw = "the token was sent over the network without TLS: connect with TLS, and replace the token"
        else:
            self.token_hash = tokens.hash_of(token)


class AdminToken:
    """The token in the file `access.admin_token_file`, which may be created, changed or removed at any time."""

    def __init__(self, path: Path | None, clock: Clock) -> None:
        self._path = path
        self._clock = clock
        self._read_at = -inf
        self._hash = b""
        self.problem = ""
        """Why the file was ignored when it was last read, or an empty string."""

    def matches(self, token_hash: bytes) -> bool:
        """Return whether the file holds the token with this hash."""
        return self.exists and compare_digest(self._hash, token_hash)

    @property
    def exists(self) -> bool:
        """Whether the file holds a token. This reads the file again if `REREAD_S` has passed."""
        if self._path is None:
            return False
        now = self._clock.now()
        if now >= self._read_at + REREAD_S:
            self._read_at = now
            self._read(self._path)
        return bool(self._hash)

    def _read(self, path: Path) -> None:
        self._hash = b""
        problem = ""
        try:
            with path.open("rb") as file:
                token = file.read(FILE_BYTES_MAX).decode("latin-1").strip()
        except OSError as error:
            problem = error.strerror or "it cannot be read"
        else:
            if tokens.is_well_formed(token):
                self._hash = tokens.hash_of(token)
            else:
                problem = "it does not hold a token: write the output of `openssl rand -hex 32` to it"
        if problem and problem != self.problem:
            log.warning("ignoring access.admin_token_file", extra=fields(path=str(path), why=problem))
        self.problem = problem
