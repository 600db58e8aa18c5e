"""Checks a stamped write at its shard's leader, for what the state machine cannot do itself.

The state machine enforces the owners of leases (`machine/lease/owners.py`), but it knows only its own shard and writes
no log. This check reads the node's replicas without waiting for them, so it is exact only if they are current.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ostraka.v1.exchange_pb2 import Actor, Reply
from ostraka_server.access.audit import AuditLog
from ostraka_server.access.text import operation_name
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.conditions import Condition
from ostraka_server.commands.spans import LEASES
from ostraka_server.commands.spec import CommandSpec
from ostraka_server.commands.table import (
    ACQUIRE,
    CREATE_LEASE,
    FENCED,
    GRANT,
    LEASED_PUT,
    RELEASE,
    RENEW,
    REVOKE,
    request_in,
)
from ostraka_server.machine.lease.owners import not_the_owner
from ostraka_server.shard.group import Group


class LeaseScreen:
    """Keeps users from taking the id of another user's lease in a shard without a copy, and logs all such requests."""

    def __init__(self, groups: Mapping[int, Group], audit: AuditLog) -> None:
        """Create the check of one node. `groups` is the live mapping of its replicas."""
        self._groups = groups
        self._audit = audit

    def check(self, group: Group, call: Call) -> Reply | None:
        """Return the error for a write that `group` must not propose, or None. The write must have a stamp."""
        actor, get = call.parsed.actor, group.machine.lessor.leases.get
        for spec, request in call.requests:
            if actor.admin and (spec is REVOKE or spec is RELEASE or (spec is RENEW and request.add)):
                continue
            if any(lease.owner not in ("", actor.user) for lease in filter(None, map(get, _named(spec, request)))):
                self._log(actor, spec)
            elif (new := _created(spec, request)) and get(new) is None and self._is_foreign(new, actor.user):
                self._log(actor, spec)
                if actor.enforced:
                    rejected = not_the_owner(actor.user, new)
                    return (
                        errors.rejected(rejected) if call.size == 1 else Condition.BATCH_DENIED.reply(rejected.message)
                    )
        return None

    def _is_foreign(self, lease: int, user: str) -> bool:
        """Return whether other users have copies of a lease on this node, and `user` has none."""
        copies = (group.machine.lessor.leases.get(lease) for group in self._groups.values())
        owners = {copy.owner for copy in copies if copy is not None and copy.owner}
        return bool(owners) and user not in owners

    def _log(self, actor: Actor, spec: CommandSpec[Any]) -> None:
        operation = f"{operation_name(spec.name)} with another user's lease"
        self._audit.denied(actor.user, "", operation, None, enforced=actor.enforced)


def _named(spec: CommandSpec[Any], request: Any) -> Iterable[int]:
    """Return the ids of the leases that a request names."""
    if spec is RENEW:  # This is the common case.
        return list[int](request.leases)
    if spec is ACQUIRE or spec is RELEASE:
        return (request.owner,)
    return (int.from_bytes(span.start) for span in spec.spans(request) if span.namespace is LEASES)


def _created(spec: CommandSpec[Any], request: Any) -> int:
    """Return the id that a request has chosen for a lease that it may create, or 0."""
    if spec is FENCED:
        return _created(*request_in(request))
    if spec is GRANT or spec is CREATE_LEASE or (spec is LEASED_PUT and request.ttl_ms):
        return int(request.lease)
    return int(request.owner) if spec is ACQUIRE else 0
