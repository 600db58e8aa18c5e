"""One version of the users, the roles and the mode, indexed for authentication."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hmac import compare_digest
from typing import Final, NamedTuple

from ostraka._protocol.tokens import ID_BYTES
from ostraka.v1.access_pb2 import ACCESS_OFF, AccessMode, Token, User
from ostraka_server.services.access.rights import Grant, Rights
from ostraka_server.wire.policy_pb2 import EtcdRole

LOCAL_ADMIN: Final = "(admin token file)"
"""The name under which the holder of a node's `access.admin_token_file` appears. No user may have it."""

ETCD_ROOT: Final = "root"
"""The name of the user and of the role that have a special meaning in etcd."""


class Role(NamedTuple):
    """A named set of grants. They are sorted, and those of one permission neither overlap nor touch."""

    name: str
    grants: Sequence[Grant]


class OwnedToken(NamedTuple):
    """The description of a token, and its user."""

    user: User
    token: Token


@dataclass(frozen=True, eq=False)
class Policy:
    """An immutable version of the access settings. A change creates a new object, so identity reveals a change."""

    version: int = 0
    mode: AccessMode.ValueType = ACCESS_OFF
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, Role] = field(default_factory=dict)
    etcd_roles: Mapping[str, EtcdRole] = field(default_factory=dict)
    """The roles that were created through etcd's API. Each is also in `roles`."""
    _rights: dict[tuple[str, ...], Rights] = field(default_factory=dict, init=False, repr=False)

    def rights(self, user: User) -> Rights:
        """Return the rights of one of this policy's users. They are computed on first use, once for the same roles."""
        return self.rights_of(tuple(user.roles))

    def rights_of(self, names: tuple[str, ...]) -> Rights:
        """Return the union of the grants of these roles."""
        rights = self._rights.get(names)
        if rights is None:
            roles = (self.roles[name] for name in names if name in self.roles)
            rights = Rights(grant for role in roles for grant in role.grants)
            self._rights[names] = rights
        return rights

    def with_token(self, token_hash: bytes) -> OwnedToken | None:
        """Return the user who has the token with this hash, and its description. The token may have expired."""
        # The id is not secret, but the rest of the hash must be compared in constant time.
        name = self.token_owners.get(token_hash[:ID_BYTES])
        if name is None:
            return None
        user = self.users[name]
        for token in user.tokens:
            if compare_digest(token.hash, token_hash):
                return OwnedToken(user, token)
        return None

    def with_certificate(self, names: Iterable[str]) -> User | None:
        """Return the user whom the names in a certificate identify, or None if they identify none or several."""
        found = {self.certificate_owners[name] for name in names if name in self.certificate_owners}
        return self.users[found.pop()] if len(found) == 1 else None

    def with_login(self, token_hash: bytes) -> User | None:
        """Return the user from whose password the login token with this hash is derived."""
        user = self._password_owners.get(token_hash[:ID_BYTES])
        return user if user is not None and compare_digest(user.password.hash, token_hash) else None

    def etcd_user_named_in(self, names: Sequence[str]) -> User | None:
        """Return the user of etcd's API whose name is among a certificate's `names`, if there is exactly one.

        Return None if any of the names is assigned to a user as a certificate name, because that takes precedence.
        """
        found = {name for name in names if name in self.users and self.users[name].from_etcd}
        is_assigned = any(name in self.certificate_owners for name in names)
        return self.users[found.pop()] if len(found) == 1 and not is_assigned else None

    def is_etcd_root(self, user: User) -> bool:
        """Return whether a user has etcd's role `root`. A native role of that name has no special meaning."""
        return ETCD_ROOT in self.etcd_roles and ETCD_ROOT in user.roles

    @cached_property
    def _password_owners(self) -> dict[bytes, User]:
        return {user.password.hash[:ID_BYTES]: user for user in self.users.values() if user.password.hash}

    @cached_property
    def token_owners(self) -> dict[bytes, str]:
        """The name of each token's user, by the token's id."""
        return _token_owners(self.users.values())

    @cached_property
    def certificate_owners(self) -> dict[str, str]:
        """The name of the user whom each certificate name identifies."""
        return _certificate_owners(self.users.values())

    def successor(
        self,
        version: int,
        mode: AccessMode.ValueType,
        users: Mapping[str, User | None],
        roles: Mapping[str, Role | None],
        etcd_roles: Mapping[str, EtcdRole | None],
    ) -> Policy:
        """Return a policy in which these users and roles are replaced, or removed if they are None.

        The indexes and the rights that the change does not affect are copied instead of being computed again.
        """
        new = Policy(
            version,
            mode,
            _replaced(self.users, users),
            _replaced(self.roles, roles),
            _replaced(self.etcd_roles, etcd_roles),
        )

        # The credentials of the replaced users count as removed (None), unless a new user has them.
        before = [self.users[name] for name in users if name in self.users]
        after = [user for user in users.values() if user is not None]
        token_changes = dict.fromkeys(_token_owners(before)) | _token_owners(after)
        certificate_changes = dict.fromkeys(_certificate_owners(before)) | _certificate_owners(after)
        vars(new).update(  # This fills the cached properties.
            token_owners=_replaced(self.token_owners, token_changes),
            certificate_owners=_replaced(self.certificate_owners, certificate_changes),
        )

        # Beyond this size, most of the cached rights belong to combinations of roles that no user has any more.
        useful_rights_max = 2 * len(new.users) + len(new.roles)
        if len(self._rights) <= useful_rights_max:
            known = self._rights.copy()  # The event loop may add to the original while another thread runs this.
            new._rights.update((names, rights) for names, rights in known.items() if roles.keys().isdisjoint(names))
        return new


def _token_owners(users: Iterable[User]) -> dict[bytes, str]:
    return {token.hash[:ID_BYTES]: user.name for user in users for token in user.tokens}


def _certificate_owners(users: Iterable[User]) -> dict[str, str]:
    return {name: user.name for user in users for name in user.certificates}


def _replaced[Key, Value](items: Mapping[Key, Value], changes: Mapping[Key, Value | None]) -> dict[Key, Value]:
    result = dict(items)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = value
    return result
