"""etcd's Auth service, and the ways in which etcd's clients present a token."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka_server.access.credentials import SCHEME
from ostraka_server.access.guard import Guard, client_caller
from ostraka_server.api.etcd.errors import Known, from_reply
from ostraka_server.api.etcd.keyspace import Rpc
from ostraka_server.api.etcd.members import Members
from ostraka_server.wire import etcd_pb2 as etcd

AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"

_TOKEN_HEADERS: Final = ("token", "authorization")


def authorization_of(headers: Iterable[tuple[str, str | bytes]]) -> list[str]:
    """Return the distinct tokens in gRPC metadata or HTTP headers, in the form that `Credentials` expects.

    The names must be in lower case. A token may be sent with or without `Bearer`.
    """
    values = (value for name, value in headers if name in _TOKEN_HEADERS and value)
    texts = (value if isinstance(value, str) else value.decode("latin-1") for value in values)
    tokens = (text[len(SCHEME) :] if text[: len(SCHEME)].lower() == SCHEME else text for text in texts)
    return [SCHEME + token for token in dict.fromkeys(tokens)]


class AuthService:
    """Implements the methods of `etcdserverpb.Auth` that clients call to log in."""

    def __init__(self, guard: Guard, members: Members) -> None:
        self._guard = guard
        self._members = members

    async def authenticate(self, request: etcd.AuthenticateRequest, rpc: Rpc) -> etcd.AuthenticateResponse:
        """Check that the password is a token of the named user, and return it as the token for further requests.

        There is no session, so the result works on every node until the token expires or is revoked.
        """
        source, client = self._guard.source, client_caller()
        if client is None or not (source.policy.mode or source.rejection):
            raise Known.AUTHENTICATION_OFF.error()
        caller = client.with_token(request.password)
        if source.rejection is not None and not caller.is_local_admin:
            raise from_reply(source.rejection)
        problem = caller.problem
        if problem is None and (caller.is_local_admin or caller.name == request.name):
            return etcd.AuthenticateResponse(header=self._members.header(), token=request.password)
        # The name is not logged, because the client may have swapped it with the token.
        why = "the token belongs to another user than the named one" if problem is None else problem.error.message
        is_enforced = source.policy.mode == ACCESS_ON
        self._guard.audit.unauthenticated(caller.peer, AUTHENTICATE, why, enforced=is_enforced, user=caller.name)
        raise (Known.AUTHENTICATION_FAILED if is_enforced else Known.AUTHENTICATION_OFF).error()

    async def status(self, request: etcd.Empty, rpc: Rpc) -> etcd.AuthStatusResponse:
        """Report whether access control is enforced, and the version of the policy."""
        policy = self._guard.source.policy
        return etcd.AuthStatusResponse(
            header=self._members.header(), enabled=policy.mode == ACCESS_ON, authRevision=policy.version
        )
