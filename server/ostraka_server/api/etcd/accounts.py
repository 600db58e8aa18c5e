"""The methods of etcd's Auth service that manage users and roles, and turn access control on or off.

The leader of the system group makes each change (`access/etcd_accounts.py`). Reads use this node's policy.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from ostraka._util.waiting import until
from ostraka.errors import Status
from ostraka.v1.access_pb2 import ACCESS_ON, Password
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply, needs_admin
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.members import Members
from ostraka_server.replica.calls.errors import RequestFailed, as_reply
from ostraka_server.services.access.etcd_accounts import ALL_KEYS, CHANGE_ACCOUNTS, AccountError, etcd_role, etcd_user
from ostraka_server.services.access.guard import ClientCaller, Guard, client_caller
from ostraka_server.services.access.policy import ETCD_ROOT
from ostraka_server.services.access.sentences import of_etcd_change
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest as Change
from ostraka_server.wire.policy_pb2 import ChangeAccountsResponse, EtcdGrant

USER_GET: Final = "/etcdserverpb.Auth/UserGet"
ROLE_GET: Final = "/etcdserverpb.Auth/RoleGet"

POLL_S: Final = 0.02


class _Allows(NamedTuple):
    """The operations that one of etcd's kinds of permission allows."""

    reads: bool
    writes: bool


_KINDS: Final = {
    etcd.Permission.READ: _Allows(reads=True, writes=False),
    etcd.Permission.WRITE: _Allows(reads=False, writes=True),
    etcd.Permission.READWRITE: _Allows(reads=True, writes=True),
}


class AccountService:
    """Implements `etcdserverpb.Auth`, except for the methods in `auth.py`."""

    def __init__(self, keyspace: Keyspace, members: Members, guard: Guard, admin: Dispatcher) -> None:
        self._keyspace = keyspace
        self._members = members
        self._guard = guard
        self._admin = admin

    # The mode

    async def enable(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Set the mode of access control to `on`.

        This needs an admin. With `etcd.root_is_admin`, anyone may do it, because etcd's root cannot log in while the
        mode is `off`.
        """
        guard = self._guard
        caller = _caller()
        if not (caller.is_admin or guard.etcd_root_is_admin):
            if guard.source.policy.mode == ACCESS_ON:  # Nothing would change, so no permission is needed.
                return etcd.HeaderResponse(header=self._members.header())
            raise needs_admin("log in as an admin with its token as the password, run `ostraka access on`")
        return await self._change(Change(action=Change.ENABLE, has_emergency_token=guard.admin_token.exists), rpc)

    async def disable(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Set the mode `off` if it is `on`."""
        # In any other mode, this node has not checked the caller. It must then not send the change to the leader, whose
        # mode may already be `on`.
        if self._guard.source.policy.mode != ACCESS_ON:
            return etcd.HeaderResponse(header=self._members.header())
        if not _caller().is_admin:  # The mode may have changed since the RPC was admitted.
            raise Known.PERMISSION_DENIED.error()
        return await self._change(Change(action=Change.DISABLE), rpc)

    # Users

    async def add_user(self, request: etcd.AuthUserAddRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Create a user. One without a password is identified only by its certificate."""
        if not request.name:
            raise Known.USER_EMPTY.error()
        password = None if request.options.no_password else await self._hash(request)
        return await self._change(Change(action=Change.ADD_USER, user=request.name, password=password), rpc)

    async def change_password(self, request: etcd.AuthUserChangePasswordRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Replace a password, which ends the user's login token even if the new password is the same."""
        password = await self._hash(request)
        return await self._change(Change(action=Change.CHANGE_PASSWORD, user=request.name, password=password), rpc)

    async def delete_user(self, request: etcd.AuthName, rpc: EtcdRpc) -> etcd.HeaderResponse:
        return await self._change(Change(action=Change.DELETE_USER, user=request.name), rpc)

    async def grant_role(self, request: etcd.AuthUserGrantRoleRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        return await self._change(Change(action=Change.GRANT_ROLE, user=request.user, role=request.role), rpc)

    async def revoke_role(self, request: etcd.AuthUserRevokeRoleRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        return await self._change(Change(action=Change.REVOKE_ROLE, user=request.name, role=request.role), rpc)

    async def get_user(self, request: etcd.AuthName, rpc: EtcdRpc) -> etcd.AuthRolesResponse:
        """Return the roles of a user. Every user may read its own."""
        if request.name != _caller().name:
            _require_root(USER_GET)
        with translated_errors():
            user = etcd_user(self._guard.source.policy, request.name)
        return etcd.AuthRolesResponse(header=self._members.header(), roles=user.roles)

    async def list_users(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.AuthUserListResponse:
        """List the users that were created through this API."""
        names = (user.name for user in self._guard.source.policy.users.values() if user.from_etcd)
        return etcd.AuthUserListResponse(header=self._members.header(), users=sorted(names))

    # Roles

    async def add_role(self, request: etcd.AuthName, rpc: EtcdRpc) -> etcd.HeaderResponse:
        if not request.name:
            raise Known.ROLE_EMPTY.error()
        return await self._change(Change(action=Change.ADD_ROLE, role=request.name), rpc)

    async def delete_role(self, request: etcd.AuthRoleName, rpc: EtcdRpc) -> etcd.HeaderResponse:
        return await self._change(Change(action=Change.DELETE_ROLE, role=request.role), rpc)

    async def grant_permission(self, request: etcd.AuthRoleGrantPermissionRequest, rpc: EtcdRpc) -> etcd.HeaderResponse:
        if not request.HasField("perm"):
            raise Known.PERMISSION_NOT_GIVEN.error()
        perm = request.perm
        allows = _KINDS.get(perm.permType, _Allows(reads=False, writes=False))  # The leader rejects an empty grant.
        grant = EtcdGrant(key=perm.key, range_end=perm.range_end, reads=allows.reads, writes=allows.writes)
        return await self._change(Change(action=Change.GRANT_PERMISSION, role=request.name, grant=grant), rpc)

    async def revoke_permission(
        self, request: etcd.AuthRoleRevokePermissionRequest, rpc: EtcdRpc
    ) -> etcd.HeaderResponse:
        grant = EtcdGrant(key=request.key, range_end=request.range_end)
        return await self._change(Change(action=Change.REVOKE_PERMISSION, role=request.role, grant=grant), rpc)

    async def get_role(self, request: etcd.AuthRoleName, rpc: EtcdRpc) -> etcd.AuthRoleGetResponse:
        """Return the permissions of a role as they were granted. Every user may read those of its own roles."""
        user = _caller().user
        if user is None or request.role not in user.roles:
            _require_root(ROLE_GET)
        with translated_errors():
            role = etcd_role(self._guard.source.policy, request.role)
        grants = [ALL_KEYS] if role.name == ETCD_ROOT else role.grants
        return etcd.AuthRoleGetResponse(header=self._members.header(), perm=map(_permission, grants))

    async def list_roles(self, request: etcd.Empty, rpc: EtcdRpc) -> etcd.AuthRolesResponse:
        """List the roles that were created through this API."""
        names = (role.name for role in self._guard.source.policy.etcd_roles.values() if not role.is_implicit)
        return etcd.AuthRolesResponse(header=self._members.header(), roles=sorted(names))

    # Changes

    async def _hash(self, request: etcd.AuthUserAddRequest | etcd.AuthUserChangePasswordRequest) -> Password:
        """Return the stored form of the request's password. Raises EtcdError if the password is not acceptable."""
        if request.hashedPassword or not request.password:
            why = "the password must be given as plain text, and must not be empty: for no password, use --no-password"
            raise EtcdError(Status.INVALID_ARGUMENT, why)
        if not _caller().is_private:
            why = "the password was sent over the network without TLS: connect with TLS, and choose another password"
            raise EtcdError(Status.FAILED_PRECONDITION, why)
        with translated_errors():
            return await self._guard.passwords.hash(request.password)

    async def _change(self, change: Change, rpc: EtcdRpc) -> etcd.HeaderResponse:
        """Record a change in the audit log, apply it, and wait until the cluster and this node enforce it.

        Changes are not idempotent, so one whose outcome is unknown is not sent again.
        """
        keyspace = self._keyspace
        source = self._guard.source
        caller = _caller()
        change.prefix = keyspace.prefix
        deadline = keyspace.deadline(rpc)
        self._guard.audit.admin(caller.name, caller.peer, "ChangePolicy", of_etcd_change(change))

        result = await keyspace.retry(partial(self._send, change), rpc, idempotent=False)
        if result.problem:
            raise _known(result.problem)

        def is_enforced_here() -> bool:
            return source.policy.version >= result.version

        # The change has been stored by now, so a failure must be reported as an unknown outcome.
        if not result.enforced or not await until(keyspace.clock, is_enforced_here, deadline, poll_s=POLL_S):
            raise Known.TIMED_OUT.error()
        return etcd.HeaderResponse(header=self._members.header())

    async def _send(self, change: Change, timeout_s: float) -> ChangeAccountsResponse | Reply:
        return await as_reply(self._admin.call(CHANGE_ACCOUNTS.path, change, timeout_s))


@contextmanager
def translated_errors() -> Iterator[None]:
    """Raise the errors of the package `access` as EtcdError."""
    try:
        yield
    except AccountError as error:
        raise _known(error.problem) from None
    except RequestFailed as failed:
        raise from_reply(failed.reply) from None


def _known(problem: ChangeAccountsResponse.Problem.ValueType) -> EtcdError:
    """Return the error that has the same name as the problem."""
    return Known[ChangeAccountsResponse.Problem.Name(problem)].error()


def _caller() -> ClientCaller:
    caller = client_caller()
    assert caller is not None, "only clients call etcd's API"
    return caller


def _require_root(method: str) -> None:
    rejection = _caller().check_etcd_root(method)
    if rejection is not None:
        raise from_reply(rejection)


def _permission(grant: EtcdGrant) -> etcd.Permission:
    kind = next(kind for kind, allows in _KINDS.items() if allows == _Allows(grant.reads, grant.writes))
    return etcd.Permission(permType=kind, key=grant.key, range_end=grant.range_end)
