"""The handlers of the Access service.

`access/editor.py` changes the policy. The other RPCs read this node's copy.
"""

from functools import partial
from typing import Any

from ostraka._protocol.tokens import ID_BYTES
from ostraka.v1 import access_pb2 as pb
from ostraka.v1.common_pb2 import ChangeAuthor
from ostraka.v1.restore_pb2 import RestoreSettingsRequest
from ostraka_server.api.admin.rpc import AdminRpc
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.access import denials, sentences
from ostraka_server.services.access.explain import explain
from ostraka_server.services.access.guard import client_caller
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.rights import Need
from ostraka_server.services.access.source import PolicySource
from ostraka_server.services.access.text import show
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest

EXPLAIN_OTHER = "Explain for another user"


def who_am_i(rpc: AdminRpc[pb.WhoAmIRequest]) -> pb.WhoAmIResponse:
    """Describe the caller and its grants."""
    check_serving(rpc)
    response = pb.WhoAmIResponse(mode=rpc.node.access.policy.mode)
    caller = client_caller()
    if caller is not None and caller.user is not None:
        response.user.CopyFrom(_without_secrets(caller.user))
        response.grants.extend(caller.rights.grants())
    return response


async def get_policy(rpc: AdminRpc[pb.GetPolicyRequest]) -> pb.GetPolicyResponse:
    """Return the users and roles, without the hashes of tokens."""
    source = _loaded_source(rpc)
    stored = source.stored
    response = await source.in_thread(partial(_describe_policy, stored.policy))
    response.unconfirmed_nodes.extend(sorted(node.name for node in source.unconfirmed(response.version)))
    response.changes_lost = stored.head.changes_lost
    return response


def explain_request(rpc: AdminRpc[pb.ExplainRequest]) -> pb.ExplainResponse:
    """Explain whether the caller, or the user that an admin names, may make a request."""
    request = rpc.request
    policy = _loaded_source(rpc).policy
    caller = client_caller()
    if caller is not None and request.user in ("", caller.name) and caller.user is not None:
        return explain(policy, caller.user, caller.rights, request, rpc.node.audiences)

    # This comes first, so that the response does not reveal which users exist.
    if caller is not None and policy.mode == pb.ACCESS_ON and not caller.is_admin:
        rpc.node.audit.denied(caller.name, caller.peer, EXPLAIN_OTHER, Need(pb.ADMIN), enforced=True)
        raise RequestFailed(denials.denied(caller.name, EXPLAIN_OTHER, Need(pb.ADMIN)))

    user = policy.users.get(request.user)
    if user is None:
        why = f"there is no user {show(request.user)}" if request.user else "you are not identified"
        raise RequestFailed(errors.invalid(f"{why}: name one of the users in `ostraka user list`"))
    return explain(policy, user, policy.rights(user), request, rpc.node.audiences)


def route_change(rpc: AdminRpc[pb.ChangePolicyRequest]) -> int:
    """Set the request's author, write the audit record, and route the request to the system group's leader.

    Only the node that the client has called knows the author, so this precedes forwarding.
    """
    check_serving(rpc)
    set_author(rpc.request)
    # The record comes first, because the change may remove its author, and is committed even if the RPC ends early.
    caller = client_caller()
    if caller is not None:
        rpc.node.audit.admin(caller.name, caller.peer, "ChangePolicy", sentences.of_policy_changes(rpc.request.changes))
    return SYSTEM_GROUP


async def change_policy(rpc: AdminRpc[pb.ChangePolicyRequest]) -> pb.ChangePolicyResponse:
    """Apply the changes atomically."""
    return await rpc.running.editor.change(rpc.request, rpc.timeout_s)


def route_accounts(rpc: AdminRpc[ChangeAccountsRequest]) -> int:
    """Route a request of etcd's Auth service to the system group's leader."""
    check_serving(rpc)
    return SYSTEM_GROUP


def check_serving(rpc: AdminRpc[Any]) -> None:
    """Raise RequestFailed if the node does not serve yet, or not any more."""
    rejection = rpc.node.gateway.rejection
    if rejection is not None:
        raise RequestFailed(rejection)
    rpc.check_running()


def _loaded_source(rpc: AdminRpc[Any]) -> PolicySource:
    """Return the policy's source. Raises RequestFailed if it lacks the cluster's policy, as it may in mode `off`."""
    check_serving(rpc)
    source = rpc.node.access
    if source.policy.version == 0 and source.newest.version > 0:
        why = f"node {rpc.node.status.name} has not received the access policy yet: use another node"
        raise RequestFailed(Condition.LOADING.reply(why))
    if source.is_closed and source.rejection is not None:  # Its empty policy would look like mode `off`.
        raise RequestFailed(source.rejection)
    return source


def set_author(request: pb.ChangePolicyRequest | RestoreSettingsRequest) -> None:
    """Record a client's credentials in its request, replacing what it has sent. Another node's request is kept."""
    if client_caller() is not None:
        request.author.CopyFrom(current_author())
        request.forwarded = False  # Only a node may mark a request as forwarded.


def current_author() -> ChangeAuthor:
    """Return the credentials of the running RPC's client. They are empty if the caller is a node."""
    caller = client_caller()
    if caller is None:
        return ChangeAuthor()
    return ChangeAuthor(
        token_hash=caller.token_hash,
        certificate_names=caller.certificate_names,
        is_local_admin=caller.is_local_admin,
        needs_token=caller.needs_token,
    )


def _without_secrets(user: pb.User) -> pb.User:
    """Return a copy of a user that has the ids of its tokens instead of their hashes, and an empty password."""
    copy = pb.User()
    copy.CopyFrom(user)
    for token in copy.tokens:
        token.hash = token.hash[:ID_BYTES]
    if copy.HasField("password"):
        copy.password.Clear()
    return copy


def _describe_policy(policy: Policy) -> pb.GetPolicyResponse:
    response = pb.GetPolicyResponse(version=policy.version, mode=policy.mode)
    response.users.extend(_without_secrets(policy.users[name]) for name in sorted(policy.users))
    for name in sorted(policy.roles):
        response.roles.add(name=name, grants=[grant.to_message() for grant in policy.roles[name].grants])
    return response
