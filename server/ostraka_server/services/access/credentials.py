"""Parses the credentials of a client, and reads the node's own admin token."""

import logging
from collections.abc import Sequence
from hmac import compare_digest
from pathlib import Path

from ostraka._protocol import tokens
from ostraka_server.base.logging_setup import fields

SCHEME = "bearer "

log = logging.getLogger("ostraka.access")


class Credentials:
    """The credentials of one RPC or HTTP request. A token is hashed immediately, and its text is not kept.

    `authorization` has the values of all `authorization` headers. `certificate_names` are the names in a verified
    client certificate, and `has_certificate` says whether there is one. `is_local` says whether the connection comes
    from a loopback address, and `is_private` whether it does or uses TLS. `peer` is the client's address as
    `host:port`, without a host if that is unknown.
    """

    __slots__ = ("certificate_names", "flaw", "has_certificate", "is_local", "is_private", "peer", "token_hash")

    def __init__(
        self,
        authorization: Sequence[str] = (),
        certificate_names: Sequence[str] = (),
        *,
        has_certificate: bool = False,
        is_local: bool = False,
        is_private: bool = False,
        peer: str = "",
    ) -> None:
        self.peer = peer
        self.has_certificate = has_certificate
        self.is_local = is_local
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
        elif not has_scheme:
            self.flaw = (
                "the `authorization` header is malformed: send `Bearer TOKEN`, with a token from `ostraka token create`"
            )
        elif not tokens.is_well_formed(token):
            self.flaw = "the token is malformed: copy the whole token that `ostraka token create` has printed"
        elif not is_private and not peer.rpartition(":")[0]:  # Without a host, it may have been a loopback address.
            self.flaw = "the client's address is unknown, probably because it has disconnected: connect again"
        elif not is_private:
            self.flaw = "the token was sent over the network without TLS: connect with TLS, and replace the token"
        else:
            self.token_hash = tokens.hash_of(token)


class AdminToken:
    """The token in the file `access.admin_token_file`, which may be created, changed or removed at any time."""

    def __init__(self, path: Path | None) -> None:
        """Read the file. This blocks the calling thread."""
        self._path = path
        self._hash = b""
        self.problem = ""
        """Why the file was ignored when it was last read, or an empty string."""
        self.reload()

    def matches(self, token_hash: bytes) -> bool:
        """Return whether the file held the token with this hash when it was last read."""
        own_hash = self._hash  # Another thread replaces it.
        return bool(own_hash) and compare_digest(own_hash, token_hash)

    @property
    def exists(self) -> bool:
        """Whether the file held a token when it was last read."""
        return bool(self._hash)

    def reload(self) -> None:
        """Read the file again. This blocks the calling thread."""
        path = self._path
        if path is None:
            return

        problem = ""
        try:
            self._hash = tokens.hash_of(tokens.read(path))
        except ValueError as error:
            self._hash = b""
            problem = str(error)
        if problem and problem != self.problem:
            log.warning("ignoring access.admin_token_file", extra=fields(path=str(path), why=problem))
        self.problem = problem
