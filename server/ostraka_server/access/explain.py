"""Explains whether a user may make a request, with the same permission table that the guard uses."""

from __future__ import annotations

from collections.abc import Iterable

from ostraka.v1.access_pb2 import ExplainRequest, ExplainResponse, User
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.access.permissions import METHODS, NEEDS, Audience, needs_of
from ostraka_server.access.policy import Policy
from ostraka_server.access.rights import Grant, Need, Rights
from ostraka_server.access.text import show
from ostraka_server.calls import errors
from ostraka_server.commands.table import request_in

REQUIREMENTS_MAX = 100
"""The number of requirements in a response. Those that are not granted come first."""


def explain(policy: Policy, user: User, rights: Rights, request: ExplainRequest) -> ExplainResponse | Reply:
    """Explain a request of `user`, who has `rights`. Return the error if the request cannot be explained."""
    needs = _needs(request)
    if isinstance(needs, Reply):
        return needs
    unique = dict.fromkeys(needs)
    response = ExplainResponse(mode=policy.mode, user=user.name)
    if None in unique:
        response.summary = "No client may make this request."
        return response
    results = sorted(((need, rights.allows(need)) for need in filter(None, unique)), key=lambda each: each[1])
    for need, is_granted in results[:REQUIREMENTS_MAX]:
        needed = Grant(need.permission, need.start, need.end or b"").to_message()
        roles = [name for name in user.roles if policy.rights_of((name,)).overlaps(need)]
        response.requirements.add(needed=needed, granted=is_granted, roles=roles)
    response.allowed = all(is_granted for _, is_granted in results)
    if not results:
        response.summary = "Any authenticated user may make this request."
    elif response.allowed:
        response.summary = f"User {show(user.name)} has all permissions that this request needs."
    else:
        response.summary = f"User {show(user.name)} lacks the permission {show(results[0][0])}."
    return response


def _needs(request: ExplainRequest) -> Iterable[Need | None] | Reply:
    if request.HasField("method"):
        audience = METHODS.get(request.method)
        if audience is None:
            return errors.invalid(f"there is no RPC {show(request.method)}: use a path like /ostraka.v1.Cluster/Split")
        if audience is Audience.PER_COMMAND:
            return errors.invalid(f"the permissions for {request.method} depend on the request: explain its command")
        return [NEEDS[audience]] if audience in NEEDS else []
    spec, inner = request_in(request.command)
    if (problem := spec.check(inner)) is not None:
        return errors.rejected(problem)
    return needs_of(spec, inner)
