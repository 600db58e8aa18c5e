"""Says whom a node serves while access control is not on. A caller whom it does not serve is a *stranger*."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ostraka._transport import FORMING
from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config import Config
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.authentication import Authentication
from ostraka_server.services.access.credentials import Credentials
from ostraka_server.services.access.source import PolicySource

_WITHOUT_USERS: Final = (
    "the node has not loaded a cluster's users, so it accepts only the token in its access.admin_token_file: if it "
    "stays in that state and has had data, check its data directory and its volume"
)


@dataclass(frozen=True, slots=True)
class Admission:
    """The callers whom a node serves although they identify no user. Those with a client certificate always count."""

    admits_local: bool = True
    """Whether it serves anyone who connects from a loopback address."""
    admits_remote: bool = True
    """Whether it serves anyone else."""
    checks_rpcs: bool = False
    """Whether a stranger can connect to a port for clients, so that each RPC must be checked."""

    @classmethod
    def of(cls, config: Config) -> Admission:
        """Return the rule of a node's client port, which also applies to its other ports."""
        if config.tls.client_ca is not None:  # The ports for clients reject strangers in their handshakes.
            return cls(admits_local=False, admits_remote=False)
        if not config.require_tls:
            return cls()
        # A proxy on the node's host gives strangers a loopback address, so a reachable node makes no exception for it.
        is_reachable = bool(config.remote_client_ports)
        return cls(admits_local=not is_reachable, admits_remote=False, checks_rpcs=is_reachable)

    def admits(self, credentials: Credentials) -> bool:
        """Return whether a connection suffices, whatever token the request has."""
        return credentials.has_certificate or (self.admits_local if credentials.is_local else self.admits_remote)

    def explain(self, problem: str) -> str:
        """Return the error for a stranger. `problem` says why its token is unusable, and is empty if it sent none."""
        whom = "callers from non-loopback addresses" if self.admits_local else "callers"
        opening = (
            "set tls.client_ca on the nodes and connect with a client certificate, or, if the network is private, let "
            "them serve anyone with require_tls = false"
            if self.admits_local or self.checks_rpcs
            else "connect with a certificate from tls.client_ca"
        )
        cause = f" ({problem})" if problem else ""
        return (
            f"this node serves {whom} only if they authenticate{cause}: send a user's token or the one in the node's "
            f"access.admin_token_file, or {opening}"
        )


ANYONE: Final = Admission()


class Strangers:
    """Recognizes and rejects the strangers of one node."""

    def __init__(self, admission: Admission, source: PolicySource, audit: AuditLog) -> None:
        self._admission = admission
        self._source = source
        self._audit = audit

    def includes(self, credentials: Credentials, authenticate: Callable[[], Authentication]) -> bool:
        """Return whether a caller is a stranger. It is authenticated only if its connection does not suffice."""
        is_enforced = self._source.policy.mode == ACCESS_ON
        is_admitted = credentials.has_certificate if is_enforced else self._admission.admits(credentials)
        return not is_admitted and authenticate().identity is None

    def reject(self, operation: str, credentials: Credentials, authentication: Authentication) -> Reply:
        """Return the error for a stranger. It is audited, unless the node cannot judge the stranger's token."""
        source = self._source
        outdated = source.rejection or source.doubt
        if outdated is not None and credentials.token_hash:
            return outdated  # The token may be newer than this node's policy.
        if credentials.token_hash and not source.cluster and operation not in FORMING:
            return Condition.LOADING.reply(_WITHOUT_USERS)  # The client tries another node.

        has_token = credentials.token_hash or credentials.flaw
        why = self._admission.explain(authentication.problem if has_token else "")
        self._audit.unauthenticated(credentials.peer, operation, why, enforced=True)
        return Condition.UNAUTHENTICATED.reply(why, cluster=source.cluster)
