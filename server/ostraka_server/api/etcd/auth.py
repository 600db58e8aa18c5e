"""The methods of etcd's Auth service that log a client in, and the ways in which etcd's clients present a token."""

from collections.abc import Iterable
from typing import Final

from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON
from ostraka_server.api.etcd.accounts import translated_errors
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.members import Members
from ostraka_server.services.access.credentials import SCHEME
from ostraka_server.services.access.guard import ClientCaller, Guard, client_caller
from ostraka_server.wire import etcd_pb2 as etcd

AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"

_TOKEN_HEADERS: Final = ("token", "authorization")


def authorization_of(headers: Iterable[tuple[str, str | bytes]]) -> list[str]:
    """Return the distinct tokens in gRPC metadata or HTTP headers, in the form that `Credentials` expects.

    The names must be in lower case. A token may be sent with or without `Bearer`. `Credentials` rejects a request with
    two different tokens.
    """
    tokens = []
    for name, value in headers:
        if name in _TOKEN_HEADERS and value:
            text = value if isinstance(value, str) else value.decode("latin-1")
            has_scheme = text[: len(SCHEME)].lower() == SCHEME
            tokens.append(text[len(SCHEME) :] if has_scheme else text)
    return [SCHEME + token for token in dict.fromkeys(tokens)]


class AuthService:
    """Implements the methods of `etcdserverpb.Auth` that clients call to log in."""

    def __init__(self, guard: Guard, members: Members) -> None:
        self._guard = guard
        self._members = members

    async def authenticate(self, request: etcd.AuthenticateRequest, rpc: EtcdRpc) -> etcd.AuthenticateResponse:
        """Exchange a password for a login token. A password that is a token of the named user is returned as it is.

        There is no session, so the result works on every node until the password or the token is no longer valid.
        """
        source = self._guard.source
        client = client_caller()
        if client is None:
            raise Known.AUTHENTICATION_OFF.error()

        # The password is first tried as a token. While access control is off, a login succeeds only for a caller who
        # would be refused without it, and for an admin, who logs in to call AuthEnable.
        token = request.password
        bearer = client.with_token(token)
        is_known_to_be_off = source.policy.mode == ACCESS_OFF and source.rejection is None
        if is_known_to_be_off and not (bearer.is_admin or client.needs_token):
            raise Known.AUTHENTICATION_OFF.error()

        if bearer.user is None:
            login_token = await self._log_in(request, client)
            if login_token is not None:
                token = login_token
                # The new token is checked too, because the password may have changed while it was being hashed.
                bearer = client.with_token(token)

        if source.rejection is not None and not bearer.is_local_admin:
            raise from_reply(source.rejection)
        # The node's admin token has no user, so it is accepted with any name.
        if bearer.is_local_admin or (bearer.user is not None and bearer.name == request.name):
            return etcd.AuthenticateResponse(header=self._members.header(), token=token)
        raise self._record_failure(request.name, bearer)

    def _record_failure(self, name: str, caller: ClientCaller) -> EtcdError:
        """Write the audit record of a failed login as the user `name`, and return its error."""
        policy = self._guard.source.policy
        is_enforced = policy.mode == ACCESS_ON or caller.needs_token
        # An unknown name is not logged, because the client may have swapped it with the password.
        user = caller.name or (name if name in policy.users else "")
        self._guard.audit.unauthenticated(caller.peer, AUTHENTICATE, _why(caller), enforced=is_enforced, user=user)
        if is_enforced:
            return Known.AUTHENTICATION_FAILED.error()
        return Known.AUTHENTICATION_OFF.error()  # After this error, etcd's clients continue without a token.

    async def _log_in(self, request: etcd.AuthenticateRequest, client: ClientCaller) -> str | None:
        """Return the login token if the password is that of the named user."""
        source = self._guard.source
        if source.rejection is not None or not client.is_private:
            return None
        user = source.policy.users.get(request.name)
        with translated_errors():
            stored = user.password if user is not None and user.HasField("password") else None
            return await self._guard.passwords.log_in(request.password, stored)

    async def status(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.AuthStatusResponse:
        """Report whether access control is enforced, and the version of the policy."""
        policy = self._guard.source.policy
        return etcd.AuthStatusResponse(
            header=self._members.header(), enabled=policy.mode == ACCESS_ON, authRevision=policy.version
        )


def _why(caller: ClientCaller) -> str:
    """Describe a failed login for the audit log, given the caller whose token is the password."""
    if not caller.is_private:
        return "the password was sent over the network without TLS: connect with TLS, and replace the password"
    problem = caller.problem
    if problem is None:
        return "the token belongs to another user than the named one"
    if caller.token_hash:
        return f"the password is wrong, or {problem.error.message}"
    return "the name or password is wrong"
