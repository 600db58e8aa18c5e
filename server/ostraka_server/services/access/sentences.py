"""Describes changes of the access policy in sentences, for the audit log and the event log. They contain no secrets."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from ostraka._protocol.tokens import ID_BYTES
from ostraka._util.phrases import counted, duration
from ostraka.v1 import access_pb2 as pb
from ostraka_server.services.access.rights import Need
from ostraka_server.services.access.text import show
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest, EtcdGrant

LISTED_MAX: Final = 10
"""The number of changes, and of the roles or grants in one change, that are described. The others are counted."""

_LIMITS: Final = {
    "operations_per_s": ("the rate limit", "operations per second"),
    "bytes_per_s": ("the bandwidth limit", "bytes per second"),
    "streams": ("the limit on streams", ""),
    "watches": ("the limit on watches", ""),
}


def of_policy_changes(changes: Sequence[pb.PolicyChange]) -> str:
    """Describe changes in the form `Request to set the rate limit of the user "ada" to 10 operations per second.`"""
    clauses = [clause for change in changes[:LISTED_MAX] for clause in _clauses(change)]
    if len(changes) > LISTED_MAX:
        clauses.append(f"make {counted(len(changes) - LISTED_MAX, 'more change')}")
    return f"Request to {_joined(clauses) or 'change nothing'}."


def of_etcd_change(change: ChangeAccountsRequest) -> str:
    """Describe a request of etcd's Auth service."""
    user = f"the user {show(change.user)}"
    role = f"the role {show(change.role)}"
    keys = _etcd_keys(change.grant)
    rights = {"read": change.grant.reads, "write": change.grant.writes}
    permission = _joined([name for name, is_granted in rights.items() if is_granted])
    actions = {
        change.ADD_USER: f"create {user}",
        change.DELETE_USER: f"remove {user}",
        change.CHANGE_PASSWORD: f"change the password of {user}",
        change.GRANT_ROLE: f"give {role} to {user}",
        change.REVOKE_ROLE: f"take {role} from {user}",
        change.ADD_ROLE: f"create {role}",
        change.DELETE_ROLE: f"remove {role}",
        change.GRANT_PERMISSION: f"grant {permission} on {keys} to {role}",
        change.REVOKE_PERMISSION: f"revoke the permission on {keys} from {role}",
        change.ENABLE: "enable authentication",
        change.DISABLE: "disable authentication",
    }
    return f"Request through etcd's API to {actions.get(change.action, 'make an unknown change')}."


def _clauses(change: pb.PolicyChange) -> Iterable[str]:
    match change.WhichOneof("change"):
        case "set_mode" if change.set_mode in pb.AccessMode.values():
            mode = pb.AccessMode.Name(change.set_mode).removeprefix("ACCESS_").lower()
            return [f'set the mode of access control to "{mode}"']
        case "edit_user":
            return list(_edits(change.edit_user)) or [f"create the user {show(change.edit_user.name)} if it is missing"]
        case "remove_user":
            return [f"remove the user {show(change.remove_user)}"]
        case "grant" if not change.grant.grants:
            return [f"create the role {show(change.grant.name)}"]
        case "grant":
            return [f"grant {_grants(change.grant)} to the role {show(change.grant.name)}"]
        case "revoke":
            return [f"revoke {_grants(change.revoke)} from the role {show(change.revoke.name)}"]
        case "remove_role":
            return [f"remove the role {show(change.remove_role)}"]
        case "add_token":
            token = change.add_token
            expiry = f"a lifetime of {duration(max(1, token.ttl_ms // 1000))}" if token.ttl_ms else "no expiry"
            return [f"create the token {token.hash[:ID_BYTES].hex()} with {expiry} for the user {show(token.user)}"]
        case "remove_token":
            return [f"revoke the token {change.remove_token[:ID_BYTES].hex()}"]
    return ["make an unknown change"]


def _edits(edit: pb.PolicyChange.EditUser) -> Iterator[str]:
    user = f"the user {show(edit.name)}"
    if edit.must_be_new:
        yield f"create {user}"

    for noun, added, removed in (
        ("role", edit.add_roles, edit.remove_roles),
        ("certificate name", edit.add_certificates, edit.remove_certificates),
    ):
        if added:
            yield f"give {_named(noun, added)} to {user}"
        if removed:
            yield f"take {_named(noun, removed)} from {user}"

    for field, (limit, unit) in _LIMITS.items():
        value = getattr(edit, field)
        if value:
            yield f"set {limit} of {user} to {value:,} {unit}".rstrip()
        elif edit.HasField(field):  # type: ignore[arg-type]
            yield f"remove {limit} of {user}"


def _named(noun: str, names: Sequence[str]) -> str:
    plural = "s" if len(names) > 1 else ""
    return f"the {noun}{plural} {_listed(map(show, names[:LISTED_MAX]), len(names))}"


def _grants(role: pb.Role) -> str:
    known = (grant for grant in role.grants[:LISTED_MAX] if grant.permission in pb.Permission.values())
    shown = (show(Need(grant.permission, grant.start, grant.end or None)) for grant in known)
    return _listed(shown, len(role.grants)) or "nothing"


def _etcd_keys(grant: EtcdGrant) -> str:
    if not grant.range_end:
        return f"the key {show(grant.key)}"
    end = "on" if grant.range_end == b"\0" else f"up to {show(grant.range_end)}"
    return f"the keys from {show(grant.key)} {end}"


def _listed(first: Iterable[str], total: int) -> str:
    """Join the first items of a list, and count the others."""
    parts = list(first)
    if total > LISTED_MAX:
        parts.append(f"{total - LISTED_MAX:,} more")
    return _joined(parts)


def _joined(parts: Sequence[str]) -> str:
    """Join phrases in the form `a, b and c`."""
    if len(parts) < 2:
        return "".join(parts)
    return f"{', '.join(parts[:-1])} and {parts[-1]}"
