"""Applies the requests of etcd's Auth service to a policy, without I/O. See "etcd's users and roles" in DESIGN.md."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from ostraka._transport import Method
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, READ, WRITE, AccessGrant, PolicyChange, User
from ostraka_server.rules.commands.bounds import FROM_KEY_ON, after_prefix
from ostraka_server.services.access.changes import ChangeError, Draft, rejected
from ostraka_server.services.access.policy import ETCD_ROOT, Policy
from ostraka_server.services.access.text import show
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest as Request
from ostraka_server.wire.policy_pb2 import ChangeAccountsResponse as Response
from ostraka_server.wire.policy_pb2 import EtcdGrant, EtcdRole

CHANGE_ACCOUNTS: Final = Method("/ostraka_server.wire.EtcdAccounts/Change", Response)

ALL_KEYS: Final = EtcdGrant(range_end=FROM_KEY_ON, reads=True, writes=True)
"""The permission of the role `root`, whatever has been granted to it."""


class AccountError(Exception):
    """A request fails with one of the errors that etcd's clients know."""

    def __init__(self, problem: Response.Problem.ValueType) -> None:
        super().__init__(Response.Problem.Name(problem))
        self.problem = problem


def etcd_user(policy: Policy, name: str) -> User:
    """Return a user of etcd's API. Raises AccountError if there is none, and ChangeError for a native user."""
    _check_user_name(policy, name)
    user = policy.users.get(name)
    if user is None:
        raise AccountError(Response.USER_NOT_FOUND)
    return user


def etcd_role(policy: Policy, name: str) -> EtcdRole:
    """Return a role of etcd's API. Raises AccountError if there is none, and ChangeError for a native role."""
    _check_role_name(policy, name)
    role = policy.etcd_roles.get(name)
    if role is None or role.is_implicit:
        raise AccountError(Response.ROLE_NOT_FOUND)
    return role


def apply(request: Request, draft: Draft) -> None:
    """Apply one request to a new draft. Raises AccountError or ChangeError."""
    action = _ACTIONS.get(request.action)
    if action is None:
        raise ChangeError("the change is of a kind that this release does not know")
    action(request, draft)


def _check_user_name(policy: Policy, name: str) -> None:
    if name in policy.users and not policy.users[name].from_etcd:
        raise _native_name_error("user", name)


def _check_role_name(policy: Policy, name: str) -> None:
    if name in policy.roles and name not in policy.etcd_roles:
        raise _native_name_error("role", name)


def _native_name_error(kind: str, name: str) -> ChangeError:
    return rejected(
        f"{kind} {show(name)} was not created through etcd's API, which therefore cannot use it: choose another name, "
        f"or ask an admin to change or remove it with `ostraka {kind}`"
    )


# Users


def _add_user(request: Request, draft: Draft) -> None:
    _check_user_name(draft.base, request.user)
    if request.user in draft.base.users:
        raise AccountError(Response.USER_EXISTS)
    draft.put_etcd_user(request.user, request.password if request.HasField("password") else None)


def _delete_user(request: Request, draft: Draft) -> None:
    _protect_root(draft, request.user)
    draft.apply([PolicyChange(remove_user=etcd_user(draft.base, request.user).name)])


def _change_password(request: Request, draft: Draft) -> None:
    if not etcd_user(draft.base, request.user).HasField("password"):
        raise rejected(f"user {show(request.user)} was created without a password: delete it, and add it again")
    draft.put_etcd_user(request.user, request.password)


def _grant_role(request: Request, draft: Draft) -> None:
    # The user and the role must exist, except that the role `root` is created implicitly.
    etcd_user(draft.base, request.user)
    if request.role != ETCD_ROOT:
        etcd_role(draft.base, request.role)
    elif ETCD_ROOT not in draft.base.etcd_roles:
        _check_role_name(draft.base, ETCD_ROOT)
        _put_role(EtcdRole(name=ETCD_ROOT, is_implicit=True), request.prefix, draft)
    draft.apply([PolicyChange(edit_user=PolicyChange.EditUser(name=request.user, add_roles=[request.role]))])


def _revoke_role(request: Request, draft: Draft) -> None:
    _protect_root(draft, request.user, request.role)
    if request.role not in etcd_user(draft.base, request.user).roles:
        raise AccountError(Response.ROLE_NOT_GRANTED)
    draft.apply([PolicyChange(edit_user=PolicyChange.EditUser(name=request.user, remove_roles=[request.role]))])


def _protect_root(draft: Draft, *names: str) -> None:
    """Reject the removal of the user `root`, of the role `root`, or of that role from that user, in mode `on`."""
    if draft.mode == ACCESS_ON and all(name == ETCD_ROOT for name in names):
        raise AccountError(Response.INVALID_MANAGEMENT)


# Roles


def _add_role(request: Request, draft: Draft) -> None:
    _check_role_name(draft.base, request.role)
    role = draft.base.etcd_roles.get(request.role)
    if role is not None and not role.is_implicit:
        raise AccountError(Response.ROLE_EXISTS)
    _put_role(EtcdRole(name=request.role), request.prefix, draft)


def _delete_role(request: Request, draft: Draft) -> None:
    _protect_root(draft, request.role)
    draft.apply([PolicyChange(remove_role=etcd_role(draft.base, request.role).name)])


def _grant_permission(request: Request, draft: Draft) -> None:
    """Add a permission, or replace the one that has exactly the same range."""
    new = request.grant
    is_empty = new.range_end not in (b"", FROM_KEY_ON) and new.range_end <= new.key
    if is_empty or not new.key or not (new.reads or new.writes):
        raise AccountError(Response.INVALID_MANAGEMENT)
    grants = _by_range(etcd_role(draft.base, request.role)) | {(new.key, new.range_end): new}
    role = EtcdRole(name=request.role, grants=sorted(grants.values(), key=lambda grant: grant.key))
    _put_role(role, request.prefix, draft)


def _revoke_permission(request: Request, draft: Draft) -> None:
    grants = _by_range(etcd_role(draft.base, request.role))
    if grants.pop((request.grant.key, request.grant.range_end), None) is None:
        raise AccountError(Response.PERMISSION_NOT_GRANTED)
    _put_role(EtcdRole(name=request.role, grants=grants.values()), request.prefix, draft)


def _by_range(role: EtcdRole) -> dict[tuple[bytes, bytes], EtcdGrant]:
    return {(grant.key, grant.range_end): grant for grant in role.grants}


def _put_role(role: EtcdRole, prefix: bytes, draft: Draft) -> None:
    grants = [ALL_KEYS] if role.name == ETCD_ROOT else role.grants
    draft.put_etcd_role(role, [native for grant in grants for native in _translate(grant, prefix)])


def _translate(grant: EtcdGrant, prefix: bytes) -> Iterator[AccessGrant]:
    """Yield the native grants of a permission. A range without an end ends with the prefix."""
    if grant.range_end == FROM_KEY_ON:
        end = after_prefix(prefix) or b""
    else:
        end = prefix + (grant.range_end or grant.key + b"\0")
    for permission, is_granted in ((READ, grant.reads), (WRITE, grant.writes)):
        if is_granted:
            yield AccessGrant(permission=permission, start=prefix + grant.key, end=end)


# The mode


def _enable(request: Request, draft: Draft) -> None:
    if draft.mode == ACCESS_ON:
        return
    root = draft.base.users.get(ETCD_ROOT)
    if root is None:
        raise AccountError(Response.NO_ROOT_USER)
    if ETCD_ROOT not in root.roles:
        raise AccountError(Response.NO_ROOT_ROLE)
    draft.set_mode(ACCESS_ON)


def _disable(request: Request, draft: Draft) -> None:
    if draft.mode == ACCESS_ON:  # To etcd's clients, mode `audit` already means disabled.
        draft.set_mode(ACCESS_OFF)


_ACTIONS: Final[Mapping[Request.Action.ValueType, Callable[[Request, Draft], None]]] = {
    Request.ADD_USER: _add_user,
    Request.DELETE_USER: _delete_user,
    Request.CHANGE_PASSWORD: _change_password,
    Request.GRANT_ROLE: _grant_role,
    Request.REVOKE_ROLE: _revoke_role,
    Request.ADD_ROLE: _add_role,
    Request.DELETE_ROLE: _delete_role,
    Request.GRANT_PERMISSION: _grant_permission,
    Request.REVOKE_PERMISSION: _revoke_permission,
    Request.ENABLE: _enable,
    Request.DISABLE: _disable,
}
