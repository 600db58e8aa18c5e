"""Says whom a node serves while access control is not on. A caller whom it does not serve is a *stranger*."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ostraka_server.access.credentials import Credentials
from ostraka_server.config import Config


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
        return cls(admits_remote=False, checks_rpcs=bool(config.remote_client_ports))

    def admits(self, credentials: Credentials) -> bool:
        """Return whether a connection suffices, whatever token the request has."""
        return credentials.has_certificate or (self.admits_local if credentials.is_local else self.admits_remote)

    def explain(self, problem: str) -> str:
        """Return the error for a stranger. `problem` says why its token is unusable, and is empty if it sent none."""
        whom = "callers from non-loopback addresses" if self.admits_local else "callers"
        opening = (
            "set tls.client_ca on the nodes and connect with a client certificate, or, if the network is private, let "
            "them serve anyone with require_tls = false"
            if self.admits_local
            else "connect with a certificate from tls.client_ca"
        )
        cause = f" ({problem})" if problem else ""
        return (
            f"this node serves {whom} only if they authenticate{cause}: send a user's token or the one in the node's "
            f"access.admin_token_file, or {opening}"
        )


ANYONE: Final = Admission()
