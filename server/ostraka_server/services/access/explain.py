"""Explains whether a user may make a request, with the same permission table that the guard uses."""

from collections.abc import Iterable, Mapping

from ostraka.v1.access_pb2 import ExplainRequest, ExplainResponse, User
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.rules.commands.table import request_in
from ostraka_server.services.access.permissions import NEEDS, Audience, needs_of
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.rights import Grant, Need, Rights
from ostraka_server.services.access.text import show

REQUIREMENTS_MAX = 100
"""The number of requirements in a response. Those that are not granted come first."""


def explain(
    policy: Policy, user: User, rights: Rights, request: ExplainRequest, audiences: Mapping[str, Audience]
) -> ExplainResponse:
    """Explain a request of `user`, who has `rights`. Raises RequestFailed if the request cannot be explained."""
    unique = dict.fromkeys(_needs(request, audiences))
    response = ExplainResponse(mode=policy.mode, user=user.name)
    if None in unique:
        response.summary = "No client may make this request."
        return response

    needs = [need for need in unique if need is not None]
    missing = [need for need in needs if not rights.allows(need)]
    granted = [need for need in needs if rights.allows(need)]
    for need in (missing + granted)[:REQUIREMENTS_MAX]:
        needed = Grant(need.permission, need.start, need.end or b"").to_message()
        roles = [name for name in user.roles if policy.rights_of((name,)).overlaps(need)]
        response.requirements.add(needed=needed, granted=rights.allows(need), roles=roles)

    response.allowed = not missing
    if not needs:
        response.summary = "Any authenticated user may make this request."
    elif response.allowed:
        response.summary = f"User {show(user.name)} has all permissions that this request needs."
    else:
        response.summary = f"User {show(user.name)} lacks the permission {show(missing[0])}."
    return response


def _needs(request: ExplainRequest, audiences: Mapping[str, Audience]) -> Iterable[Need | None]:
    """Return the permissions that a request needs. None stands for one that no client can have."""
    if request.HasField("method"):
        audience = audiences.get(request.method)
        if audience is None:
            raise RequestFailed(
                errors.invalid(f"there is no RPC {show(request.method)}: use a path like /ostraka.v1.Cluster/Split")
            )
        if audience is Audience.PER_COMMAND:
            raise RequestFailed(
                errors.invalid(f"the permissions for {request.method} depend on the request: explain its command")
            )
        return [NEEDS[audience]] if audience in NEEDS else []

    spec, inner = request_in(request.command)
    problem = spec.check(inner)
    if problem is not None:
        raise RequestFailed(errors.rejected(problem))
    return needs_of(spec, inner)
