"""Decides whether a principal may call an RPC or make a request, and writes the audit records.

Each check returns the error for the client, or None if the request may proceed. In mode `audit`, a denial is recorded
but not returned. A need of None among a request's needs is one that no user can satisfy.
"""

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any, Final

from ostraka._transport import FORMING
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, ADMIN, BACKUP
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import COMPACT
from ostraka_server.services.access import denials
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.authentication import Identity
from ostraka_server.services.access.metering import Meter
from ostraka_server.services.access.permissions import NEEDS, Audience, needs_of
from ostraka_server.services.access.principal import Principal
from ostraka_server.services.access.queues import needs_to_record
from ostraka_server.services.access.rights import Need
from ostraka_server.services.access.source import PolicySource
from ostraka_server.services.access.text import show

_BEFORE_FORMATION: Final = FORMING | {"/ostraka.v1.Cluster/Status", "/ostraka.v1.Cluster/Members"}
"""The RPCs that a node serves before it has any policy. They form a cluster, or show why the node is not in one."""

_RECOVERY: Final = frozenset({"/ostraka.v1.Recovery/Recover", "/ostraka.v1.Recovery/Inspect"})
"""The RPCs for admins that stay open on a node that may have missed the change to mode `on`. They return no data."""

_AUDIT_THEMSELVES: Final = "/ostraka.v1.Access/ChangePolicy", "/etcdserverpb.Auth/"
"""The RPCs whose handlers write their own audit records, which describe the change."""

_PRIVILEGED: Final = Audience.BACKUPS, Audience.ADMINS, Audience.ETCD_ROOTS
"""The audiences whose RPCs are audited as admin operations."""


class Authorizer:
    """Checks the permissions of one node's clients."""

    def __init__(self, source: PolicySource, audit: AuditLog, audiences: Mapping[str, Audience]) -> None:
        """Create the component. It denies every RPC whose path is not in `audiences`."""
        self._source = source
        self._audit = audit
        self._audiences = audiences

    # RPCs

    def admit_rpc(self, principal: Principal, method: str, meter: Callable[[], Meter]) -> Reply | None:
        """Check the RPC with this path. One that carries no commands is charged to the allowance for upkeep."""
        source = self._source
        audience = self._audiences.get(method)
        mode = source.policy.mode
        staleness = source.rejection
        if audience in _PRIVILEGED and method not in _RECOVERY:
            doubt = self.rejection_if_in_doubt(principal, [NEEDS[audience]])
            if doubt is not None:
                return doubt
        if audience is Audience.ANYONE or (not mode and staleness is None):
            return None

        identity = principal.identify()
        if staleness is not None and not principal.authentication.is_local_admin:
            return self._check_rpc_while_stale(principal, method, audience)
        if not mode:
            return None
        if identity is None:
            return self.unauthenticated(principal, method)
        if audience is Audience.PER_COMMAND:
            return None
        rejection = meter().charge(identity.usage.upkeep, size_bytes=0)
        return self._check_audience(principal, identity, method, audience) if rejection is None else rejection

    def _check_audience(
        self, principal: Principal, identity: Identity, method: str, audience: Audience | None
    ) -> Reply | None:
        if audience is None:
            return self._deny(principal, identity, method, None)
        need = NEEDS.get(audience)
        is_root = audience is Audience.ETCD_ROOTS and principal.is_etcd_root
        if need is not None and not (is_root or identity.rights.allows(need)):
            return self._deny(principal, identity, method, need)
        if audience in _PRIVILEGED and not method.startswith(_AUDIT_THEMSELVES):
            self._audit.admin(identity.name, principal.peer, method)
        return None

    def _check_rpc_while_stale(self, principal: Principal, method: str, audience: Audience | None) -> Reply | None:
        """Do as `admit_rpc` while the policy is too stale. A token is never called unknown, because it may be new."""
        source = self._source
        is_unauthenticated = principal.identity is None and source.policy.mode == ACCESS_ON
        if audience is Audience.PER_COMMAND and not is_unauthenticated:
            return None  # Its commands are rejected, but a stream stays open until the node has caught up.
        if audience in NEEDS and is_unauthenticated and not principal.credentials().token_hash:
            return self.unauthenticated(principal, method)  # This shows `ostraka recover` that the node is running.
        if method in _BEFORE_FORMATION and not source.policy.version:
            return None
        return source.rejection

    def check_admin(self, principal: Principal, method: str) -> Reply | None:
        """Require an admin, and write the audit record in either case. In mode `off`, nothing is recorded."""
        doubt = self.rejection_if_in_doubt(principal, [Need(ADMIN)])
        if doubt is not None:
            return doubt
        if self._source.policy.mode == ACCESS_OFF:
            return None

        identity = principal.identify()
        if identity is None:
            return self.unauthenticated(principal, method)
        if not identity.rights.is_admin:
            return self._deny(principal, identity, method, Need(ADMIN))
        self._audit.admin(identity.name, principal.peer, method)
        return None

    def check_etcd_root(self, principal: Principal, method: str) -> Reply | None:
        """Do as `check_admin`, but also accept a user with etcd's role `root`.

        In mode `audit`, even a node in doubt accepts that user, because mode `on` would accept it too.
        """
        if self._source.policy.mode == ACCESS_OFF or not principal.is_etcd_root:
            return self.check_admin(principal, method)
        self._audit.admin(principal.last_name, principal.peer, method)
        return None

    # Requests

    def authorize(
        self, principal: Principal, identity: Identity, operation: str, needs: Iterable[Need | None]
    ) -> Reply | None:
        """Deny an operation for the first of its needs that the user lacks."""
        for need in needs:
            if need is None or not identity.rights.allows(need):
                return self._deny(principal, identity, operation, need)
        return None

    def authorize_command(
        self, principal: Principal, identity: Identity, spec: CommandSpec[Any], request: Any, *, is_batch: bool
    ) -> Reply | None:
        """Do as `authorize` for a command, and audit it if it is an admin operation."""
        is_admin_operation = False
        for need in needs_of(spec, request):
            # etcd's root may compact without being an admin, because etcd's API compacts only the shard of its prefix.
            if need is None or not (identity.rights.allows(need) or (spec is COMPACT and principal.is_etcd_root)):
                enforced = self._source.policy.mode == ACCESS_ON
                # A command gets at most one record, and none if it is only a producer's attempt to add a job.
                for missing in islice(needs_to_record(spec, request, identity.rights, enforced=enforced), 1):
                    self._audit.denied(identity.name, principal.peer, spec.name, missing, enforced=enforced)
                return denials.denied(identity.name, spec.name, need, is_batch=is_batch) if enforced else None
            is_admin_operation |= need.permission in (BACKUP, ADMIN)

        if is_admin_operation:
            bounds = spec.bounds(request)
            self._audit.admin(identity.name, principal.peer, spec.name, f"at {show(bounds.start)}" if bounds else "")
        return None

    def rejection_if_in_doubt(self, principal: Principal, needs: Iterable[Need | None]) -> Reply | None:
        """Return the error if the node may have missed the change to mode `on`, which would deny these needs."""
        if self._source.doubt is None:
            return None
        identity = principal.identify()
        is_allowed = identity is not None and all(need is not None and identity.rights.allows(need) for need in needs)
        return None if is_allowed else self._source.doubt

    def unauthenticated(self, principal: Principal, operation: str) -> Reply | None:
        """Reject a principal that has no identity."""
        enforced = self._source.policy.mode == ACCESS_ON
        failed = principal.authentication
        self._audit.unauthenticated(
            principal.peer, operation, failed.problem, enforced=enforced, user=failed.expired_user
        )
        return principal.unauthenticated_error() if enforced else None

    def _deny(self, principal: Principal, identity: Identity, operation: str, need: Need | None) -> Reply | None:
        enforced = self._source.policy.mode == ACCESS_ON
        self._audit.denied(identity.name, principal.peer, operation, need, enforced=enforced)
        return denials.denied(identity.name, operation, need) if enforced else None
