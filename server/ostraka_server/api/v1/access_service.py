"""The Access service. `access/editor.py` changes the policy, and the other RPCs read this node's copy of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, TypeVar

from ostraka._shared.tokens import ID_BYTES
from ostraka.v1 import access_pb2 as pb
from ostraka.v1.access_pb2_grpc import AccessServicer
from ostraka.v1.common_pb2 import ChangeAuthor
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.restore_pb2 import RestoreSettingsRequest
from ostraka_server.access import denials
from ostraka_server.access.audit import AuditLog
from ostraka_server.access.editor import PolicyEditor
from ostraka_server.access.explain import explain
from ostraka_server.access.guard import client_caller
from ostraka_server.access.policy import Policy
from ostraka_server.access.rights import Need
from ostraka_server.access.source import PolicySource
from ostraka_server.access.text import show
from ostraka_server.api.grpc.context import Context, abort, timeout_s
from ostraka_server.calls import errors
from ostraka_server.calls.conditions import Condition
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.status.node_status import NodeStatus

Response = TypeVar("Response", pb.WhoAmIResponse, pb.GetPolicyResponse, pb.ChangePolicyResponse, pb.ExplainResponse)

DEFAULT_TIMEOUT_S = 10.0

EXPLAIN_OTHER = "Explain for another user"

LOGGED_CHANGES_MAX = 10
"""The number of a request's changes that the audit log describes. It only counts the others."""


class AccessService(AccessServicer):
    """Implements `ostraka.v1.Access`. Any node serves it."""

    def __init__(self, status: NodeStatus, gateway: Gateway, source: PolicySource, audit: AuditLog) -> None:
        self._status = status
        self._gateway = gateway
        self._source = source
        self._audit = audit
        self.editor: PolicyEditor | None = None
        """Set while the node's replicas are running."""

    async def WhoAmI(self, request: pb.WhoAmIRequest, context: Any) -> pb.WhoAmIResponse:
        await self.running(context)
        response, caller = pb.WhoAmIResponse(mode=self._source.policy.mode), client_caller()
        if caller is not None and caller.user is not None:
            response.user.CopyFrom(_public(caller.user))
            response.grants.extend(caller.rights.grants())
        return await self._respond(context, response)

    async def GetPolicy(self, request: pb.GetPolicyRequest, context: Any) -> pb.GetPolicyResponse:
        await self._readable(context)
        stored = self._source.stored
        response = await self._source.in_thread(partial(_describe, stored.policy))
        response.unconfirmed_nodes.extend(sorted(node.name for node in self._source.unconfirmed(response.version)))
        response.changes_lost = stored.head.changes_lost
        return await self._respond(context, response)

    async def ChangePolicy(self, request: pb.ChangePolicyRequest, context: Any) -> pb.ChangePolicyResponse:
        editor = await self.running(context)
        set_author(request)
        # The record comes first, because the change may remove its author, and is committed even if the RPC ends early.
        if (caller := client_caller()) is not None:
            self._audit.admin(caller.name, caller.peer, "ChangePolicy", _summary(request.changes))
        return await self._respond(context, await editor.change(request, timeout_s(context, DEFAULT_TIMEOUT_S)))

    async def Explain(self, request: pb.ExplainRequest, context: Any) -> pb.ExplainResponse:
        await self._readable(context)
        policy, caller = self._source.policy, client_caller()
        if caller is not None and request.user in ("", caller.name) and caller.user is not None:
            user, rights = caller.user, caller.rights
        else:
            # This comes first, so that the response does not reveal which users exist.
            if caller is not None and policy.mode == pb.ACCESS_ON and not caller.is_admin:
                self._audit.denied(caller.name, caller.peer, EXPLAIN_OTHER, Need(pb.ADMIN), enforced=True)
                await abort(context, denials.denied(caller.name, EXPLAIN_OTHER, Need(pb.ADMIN)).error)
            if request.user not in policy.users:
                why = f"there is no user {show(request.user)}" if request.user else "you are not identified"
                await abort(context, errors.invalid(f"{why}: name one of the users in `ostraka user list`").error)
            user = policy.users[request.user]
            rights = policy.rights(user)
        return await self._respond(context, explain(policy, user, rights, request))

    async def running(self, context: Context) -> PolicyEditor:
        """Return the editor, or end the RPC if the node does not serve yet, or not any more."""
        if self.editor is None or self._gateway.rejection is not None:
            await abort(context, (self._gateway.rejection or errors.loading()).error)
        return self.editor

    async def _readable(self, context: Context) -> None:
        """End the RPC if the node has no policy although the cluster has one. That is possible in mode `off`."""
        await self.running(context)
        if self._source.policy.version == 0 < self._source.newest.version:
            why = f"node {self._status.name} has not received the access policy yet: use another node"
            await abort(context, Condition.LOADING.reply(why).error)

    async def _respond(self, context: Context, result: Response | Reply) -> Response:
        if isinstance(result, Reply):
            await abort(context, result.error)
        if not result.header.node:  # The response to a forwarded request keeps the leader's header.
            result.header.cluster, result.header.node = self._status.header.cluster, self._status.name
        return result


def set_author(request: pb.ChangePolicyRequest | RestoreSettingsRequest) -> None:
    """Record a client's credentials in its request, replacing what it has sent. Another node's request is kept."""
    if (caller := client_caller()) is not None:
        author = ChangeAuthor(
            token_hash=caller.token_hash,
            certificate_names=caller.certificate_names,
            is_local_admin=caller.is_local_admin,
        )
        request.author.CopyFrom(author)
        request.forwarded = False


def _public(user: pb.User) -> pb.User:
    """Return a copy of a user that has the ids of its tokens instead of their hashes."""
    copy = pb.User()
    copy.CopyFrom(user)
    for token in copy.tokens:
        token.hash = token.hash[:ID_BYTES]
    return copy


def _describe(policy: Policy) -> pb.GetPolicyResponse:
    response = pb.GetPolicyResponse(version=policy.version, mode=policy.mode)
    response.users.extend(_public(policy.users[name]) for name in sorted(policy.users))
    for name in sorted(policy.roles):
        response.roles.add(name=name, grants=[each.to_message() for each in policy.roles[name].grants])
    return response


def _summary(changes: Sequence[pb.PolicyChange]) -> str:
    """Describe changes for the audit log, without the hashes of tokens."""
    others = Counter(change.WhichOneof("change") for change in changes[LOGGED_CHANGES_MAX:])
    return "; ".join([*map(_one_change, changes[:LOGGED_CHANGES_MAX]), *(f"{n} more {k}" for k, n in others.items())])


def _one_change(change: pb.PolicyChange) -> str:
    match kind := change.WhichOneof("change"):
        case "set_mode":
            return f"{kind} {pb.AccessMode.Name(change.set_mode) if change.set_mode in pb.AccessMode.values() else '?'}"
        case "edit_user":
            edit = change.edit_user
            lists = ("add_roles", "remove_roles", "add_certificates", "remove_certificates")
            parts = (f" {name} {show(each)}" for name in lists for each in getattr(edit, name)[:LOGGED_CHANGES_MAX])
            return f"{kind} {show(edit.name)}{''.join(parts)}"
        case "grant" | "revoke":
            role = getattr(change, kind)
            known = (each for each in role.grants[:LOGGED_CHANGES_MAX] if each.permission in pb.Permission.values())
            grants = ", ".join(show(Need(each.permission, each.start, each.end or None)) for each in known)
            return f"{kind} {show(role.name)} {grants}"
        case "remove_user" | "remove_role":
            return f"{kind} {show(getattr(change, kind))}"
        case "add_token":
            return f"{kind} {show(change.add_token.user)} id {change.add_token.hash[:ID_BYTES].hex()}"
        case _:
            return f"{kind} id {change.remove_token[:ID_BYTES].hex()}"
