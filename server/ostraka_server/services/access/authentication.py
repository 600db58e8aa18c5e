"""Finds the user that a client's credentials prove. `authorization.py` decides what that user may do."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from ostraka._util.clock import Clock, WallClock
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, ADMIN, AccessGrant, User
from ostraka.v1.exchange_pb2 import Actor
from ostraka_server.services.access.credentials import AdminToken, Credentials
from ostraka_server.services.access.passwords import Passwords
from ostraka_server.services.access.policy import LOCAL_ADMIN, Policy
from ostraka_server.services.access.rate_limits import UserUsage
from ostraka_server.services.access.rights import Rights
from ostraka_server.services.access.shortcuts import shortcuts

_NO_CREDENTIALS: Final = (
    "the request has no credentials: send a token, for example by setting OSTRAKA_TOKEN_FILE, or use a "
    "client certificate"
)
_UNKNOWN_CERTIFICATE: Final = (
    "the names in the client certificate identify no user, or several: assign the certificate to one user "
    "(see `ostraka user --help`), or send a token"
)
_UNKNOWN_TOKEN: Final = "the token is unknown or has been revoked: create one with `ostraka token create`"
_EXPIRED_TOKEN: Final = (
    "the token has expired: create one with `ostraka token create`. If no admin has a valid token, use the emergency "
    "token in a node's access.admin_token_file"
)

_ALWAYS_EXPIRED_MS: Final = 1
"""The expiry of a result that must not be reused. A separate flag would add a test to every request."""

_ALL_RIGHTS: Final = Rights([AccessGrant(permission=ADMIN)])


class Identity:
    """The rights and limits of one user in one version of the policy. The user's callers share them."""

    __slots__ = ("actor", "name", "rights", "shortcuts", "usage", "user")

    def __init__(self, user: User, rights: Rights, usage: UserUsage, policy: Policy) -> None:
        self.user = user
        self.name = user.name
        self.rights = rights
        self.usage = usage
        self.shortcuts = shortcuts(rights)
        self.actor: Actor | None = None
        if policy.mode != ACCESS_OFF:
            self.actor = Actor(user=user.name, admin=rights.is_admin, enforced=policy.mode == ACCESS_ON)


@dataclass(slots=True)
class Authentication:
    """The result of checking credentials. It holds until the policy changes or `expires_ms` is reached."""

    identity: Identity | None
    expires_ms: int = 0
    """The Unix time from which the credentials must be checked again. As in a token, 0 means never."""
    is_local_admin: bool = False
    """Whether the credentials are the token in this node's `access.admin_token_file`."""
    problem: str = ""
    """Why there is no identity."""
    expired_user: str = ""
    """The user whose expired token was presented, for the audit log."""


class Authenticator:
    """Checks credentials against the node's policy, and keeps the identities of the users who have called."""

    def __init__(
        self,
        policy: Policy,
        admin_token: AdminToken,
        passwords: Passwords,
        clock: Clock,
        wall: WallClock,
        *,
        etcd_root_is_admin: bool,
    ) -> None:
        self._policy = policy
        self._admin_token = admin_token
        self._passwords = passwords
        self._clock = clock
        self.wall = wall
        self._etcd_root_is_admin = etcd_root_is_admin
        self._identities: dict[tuple[str, bool], Identity] = {}
        """The users of `_policy` who have called, by their name and by whether a setting makes them admins."""
        self._usage: dict[str, UserUsage] = {}

    def authenticate(self, credentials: Credentials, policy: Policy, is_etcd_rpc: bool) -> Authentication:
        """Check credentials against the current policy. etcd's logins and its role `root` count only in etcd's RPCs."""
        if credentials.flaw:
            return Authentication(identity=None, problem=credentials.flaw)
        if credentials.token_hash:
            return self._by_token(credentials.token_hash, policy, is_etcd_rpc)
        if credentials.certificate_names:
            return self._by_certificate(credentials.certificate_names, policy, is_etcd_rpc)
        return Authentication(identity=None, problem=_NO_CREDENTIALS)

    def adopt(self, policy: Policy) -> None:
        """If the policy has changed, drop the cached identities, and the state of removed users and passwords."""
        if policy is not self._policy:
            self._policy = policy
            self._identities = {}
            self._usage = {name: usage for name, usage in self._usage.items() if name in policy.users}
            self._passwords.retain(lambda token_hash: policy.with_login(token_hash) is not None)

    def _by_token(self, token_hash: bytes, policy: Policy, is_etcd_rpc: bool) -> Authentication:
        if self._admin_token.matches(token_hash):
            # The result is not reused, because the file may change at any time.
            admin = self._identity_of(User(name=LOCAL_ADMIN), policy, is_etcd_rpc, is_local_admin=True)
            return Authentication(admin, _ALWAYS_EXPIRED_MS, is_local_admin=True)

        etcd_user = policy.with_login(token_hash) if is_etcd_rpc else None
        if etcd_user is not None:
            return Authentication(self._identity_of(etcd_user, policy, is_etcd_rpc))

        found = policy.with_token(token_hash)
        if found is None:
            return Authentication(identity=None, problem=_UNKNOWN_TOKEN)
        expires_ms = found.token.expires_unix_ms
        if 0 < expires_ms <= self.wall.unix_ms():
            # The result is not reused, because the clock may be set back.
            return Authentication(
                identity=None, expires_ms=_ALWAYS_EXPIRED_MS, problem=_EXPIRED_TOKEN, expired_user=found.user.name
            )
        return Authentication(self._identity_of(found.user, policy, is_etcd_rpc), expires_ms)

    def _by_certificate(self, names: Sequence[str], policy: Policy, is_etcd_rpc: bool) -> Authentication:
        user = policy.etcd_user_named_in(names) if is_etcd_rpc else None
        if user is None:
            user = policy.with_certificate(names)
        if user is None:
            return Authentication(identity=None, problem=_UNKNOWN_CERTIFICATE)
        return Authentication(self._identity_of(user, policy, is_etcd_rpc))

    def _identity_of(self, user: User, policy: Policy, is_etcd_rpc: bool, is_local_admin: bool = False) -> Identity:
        """Return the identity of a user of the policy, or of the holder of the admin token."""
        as_admin = is_local_admin or (is_etcd_rpc and self._etcd_root_is_admin and policy.is_etcd_root(user))
        self.adopt(policy)
        identity = self._identities.get((user.name, as_admin))
        if identity is None:
            if user.name not in self._usage:
                self._usage[user.name] = UserUsage(user.name)
            usage = self._usage[user.name]
            usage.set_limits(user.limits, self._clock.now())

            rights = _ALL_RIGHTS if as_admin else policy.rights(user)
            identity = Identity(user, rights, usage, policy)
            self._identities[user.name, as_admin] = identity
        return identity
