"""One version of the users, the roles and the mode, indexed for authentication."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from hmac import compare_digest

from ostraka.tokens import ID_BYTES
from ostraka.v1.access_pb2 import ACCESS_OFF, AccessMode, Role, Token, User
from ostraka_server.access.rights import Rights


@dataclass(frozen=True, eq=False)
class Policy:
    """An immutable version of the access settings. A change creates a new object, so identity reveals a change."""

    version: int = 0
    mode: AccessMode.ValueType = ACCESS_OFF
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, Role] = field(default_factory=dict)
    _rights: dict[str, Rights] = field(default_factory=dict, init=False, repr=False)

    def rights(self, user: User) -> Rights:
        """Return the rights of one of this policy's users. They are computed on first use."""
        if (rights := self._rights.get(user.name)) is None:
            roles = (self.roles[name] for name in user.roles if name in self.roles)
            rights = self._rights[user.name] = Rights(grant for role in roles for grant in role.grants)
        return rights

    def with_token(self, token_hash: bytes) -> tuple[User, Token] | None:
        """Return the user who has the token with this hash, and its description. The token may have expired."""
        found = self._tokens.get(token_hash[:ID_BYTES])
        return found if found is not None and compare_digest(found[1].hash, token_hash) else None

    def with_certificate(self, names: Iterable[str]) -> User | None:
        """Return the user whom the names in a certificate identify, or None if they identify none or several."""
        found = {user.name for name in names if (user := self._certificates.get(name)) is not None}
        return self.users[found.pop()] if len(found) == 1 else None

    @cached_property
    def _tokens(self) -> dict[bytes, tuple[User, Token]]:
        return {token.hash[:ID_BYTES]: (user, token) for user in self.users.values() for token in user.tokens}

    @cached_property
    def _certificates(self) -> dict[str, User]:
        return {name: user for user in self.users.values() for name in user.certificates}
