"""Tracks who the client of one RPC is. `authentication.py` finds the user that credentials prove."""

from collections.abc import Callable
from typing import Final

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.services.access.authentication import Authentication, Authenticator, Identity
from ostraka_server.services.access.credentials import Credentials
from ostraka_server.services.access.metering import Meter
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.source import PolicySource

_NOT_ATTEMPTED: Final = Authentication(identity=None)


class Principal:
    """The identity of one RPC's client, which is found again whenever the policy has changed or its token has expired.

    The credentials are read on first use, for example when `activity/` samples a request. Mode `off`, whose value is 0,
    therefore costs one test per command, and a stream that was opened in that mode is identified when the mode changes.
    Every RPC creates one of these objects, so the attributes that start with a constant have it as a class attribute.
    """

    policy: Policy | None = None
    """The policy under which the client was last identified."""
    authentication = _NOT_ATTEMPTED
    # Every request reads these two fields of `authentication`, so `identify` copies them.
    identity: Identity | None = None
    _expires_ms = 0
    last_name = ""
    """The user that the client was last identified as, even if its token has been revoked since."""
    is_etcd_rpc = False
    """Whether the RPC belongs to etcd's API. It must be set before the client is first identified."""
    meter: Meter | None = None
    """The RPC's meter once it has one, which follows the identity."""

    def __init__(
        self, credentials: Credentials | Callable[[], Credentials], source: PolicySource, authenticator: Authenticator
    ) -> None:
        self.given = credentials
        """The credentials, or the function that reads them."""
        self._source = source
        self._authenticator = authenticator

    def credentials(self) -> Credentials:
        """Return the client's credentials, and read them if that has not been done."""
        if not isinstance(self.given, Credentials):
            self.given = self.given()
        return self.given

    def authenticate(self) -> Authentication:
        """Check the credentials against the current policy, without adopting the identity and its limits."""
        return self._authenticator.authenticate(self.credentials(), self._source.policy, self.is_etcd_rpc)

    def identify(self) -> Identity | None:
        """Return the client's identity, or None. It is cached until the policy changes or the token expires."""
        policy = self._source.policy
        if policy is self.policy and not (self._expires_ms and self._authenticator.wall.unix_ms() >= self._expires_ms):
            return self.identity

        self.policy = policy
        authentication = self._authenticator.authenticate(self.credentials(), policy, self.is_etcd_rpc)
        identity = authentication.identity
        if self.meter is not None:
            self.meter.move_to(identity)

        self.authentication = authentication
        self.identity = identity
        self._expires_ms = authentication.expires_ms
        if identity is not None:
            self.last_name = identity.name
        return identity

    @property
    def peer(self) -> str:
        """The client's network address."""
        return self.credentials().peer

    @property
    def is_local_admin(self) -> bool:
        """Whether the client has the token in this node's `access.admin_token_file`."""
        self.identify()
        return self.authentication.is_local_admin

    @property
    def is_etcd_root(self) -> bool:
        """Whether the client uses etcd's API, and has etcd's role `root`."""
        identity = self.identify() if self.is_etcd_rpc else None
        return identity is not None and self._source.policy.is_etcd_root(identity.user)

    def unauthenticated_error(self) -> Reply:
        """Return why the client has no identity, with the cluster's id, by which it notices a replaced cluster."""
        return Condition.UNAUTHENTICATED.reply(self.authentication.problem, cluster=self._source.cluster)
