"""The table of etcd's methods, from which the gRPC port and the JSON port are built.

Every path also has an entry in `access/permissions.py`.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn

from google.protobuf.message import Message

from ostraka.errors import Status
from ostraka_server.api.etcd.accounts import AccountService
from ostraka_server.api.etcd.alarms import AlarmService
from ostraka_server.api.etcd.auth import AuthService
from ostraka_server.api.etcd.elections import ElectionService
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.leader_check import LeaderCheck
from ostraka_server.api.etcd.leases import LeaseService
from ostraka_server.api.etcd.locks import LockService
from ostraka_server.api.etcd.maintenance import MaintenanceService
from ostraka_server.api.etcd.members import Members
from ostraka_server.api.etcd.revisions import Revisions
from ostraka_server.api.etcd.snapshots import SnapshotService
from ostraka_server.api.etcd.waiters import Waiters
from ostraka_server.api.etcd.watch import WatchService
from ostraka_server.base.config import Etcd
from ostraka_server.wire import etcd_pb2 as etcd


@dataclass(frozen=True, slots=True)
class Method:
    """One method of etcd's API."""

    path: str
    """The gRPC path, such as `/etcdserverpb.KV/Range`."""
    json_paths: tuple[str, ...]
    """The paths in the JSON API, after `/v3/`."""
    request_type: type[Message]
    run: Callable[[Any, EtcdRpc], Any]
    """Takes the request, or an async iterator of requests. It returns an async generator if the responses stream."""
    streams_requests: bool = False
    streams_responses: bool = False
    is_supported: bool = True
    """If false, `run` raises UNIMPLEMENTED. The method is then listed as unary, which suits any client."""


def _row(
    name: str, json_paths: str, request_type: type[Message], run: Callable[[Any, EtcdRpc], Any], *, bidi: bool = False
) -> Method:
    """Describe a method. A `name` without a package is in `etcdserverpb`, and `json_paths` is separated by spaces."""
    path = f"/{name}" if "." in name else f"/etcdserverpb.{name}"
    return Method(
        path,
        tuple(json_paths.split()),
        request_type,
        run,
        streams_requests=bidi,
        streams_responses=inspect.isasyncgenfunction(run),
    )


def method_table(
    keyspace: Keyspace,
    settings: Etcd,
    members: Members,
    maintenance: MaintenanceService,
    snapshots: SnapshotService,
    alarms: AlarmService,
    auth: AuthService,
    accounts: AccountService,
) -> list[Method]:
    """Return all methods of etcd 3.4 to 3.7. The services that need only the key space are constructed here."""
    kv = KvService(keyspace)
    leases = LeaseService(keyspace)
    watch = WatchService(keyspace, settings.progress_notify_ms / 1000)
    waiters = Waiters(keyspace, kv, leases)
    locks = LockService(kv, waiters)
    elections = ElectionService(keyspace, kv, waiters)
    leader_check = LeaderCheck(keyspace, Revisions(keyspace).probe)
    methods = [
        _row("KV/Range", "kv/range", etcd.RangeRequest, kv.range),
        _row("KV/Put", "kv/put", etcd.PutRequest, kv.put),
        _row("KV/DeleteRange", "kv/deleterange", etcd.DeleteRangeRequest, kv.delete_range),
        _row("KV/Txn", "kv/txn", etcd.TxnRequest, kv.txn),
        _row("KV/Compact", "kv/compaction", etcd.CompactionRequest, kv.compact),
        _row("Lease/LeaseGrant", "lease/grant", etcd.LeaseGrantRequest, leases.grant),
        _row("Lease/LeaseRevoke", "lease/revoke kv/lease/revoke", etcd.LeaseId, leases.revoke),
        _row("Lease/LeaseKeepAlive", "lease/keepalive", etcd.LeaseId, leases.keep_alive, bidi=True),
        _row(
            "Lease/LeaseTimeToLive",
            "lease/timetolive kv/lease/timetolive",
            etcd.LeaseTimeToLiveRequest,
            leases.time_to_live,
        ),
        _row("Lease/LeaseLeases", "lease/leases kv/lease/leases", etcd.Empty, leases.leases),
        _row("Watch/Watch", "watch", etcd.WatchRequest, watch.watch, bidi=True),
        _row("v3lockpb.Lock/Lock", "lock/lock", etcd.LockRequest, locks.lock),
        _row("v3lockpb.Lock/Unlock", "lock/unlock", etcd.UnlockRequest, locks.unlock),
        _row("v3electionpb.Election/Campaign", "election/campaign", etcd.CampaignRequest, elections.campaign),
        _row("v3electionpb.Election/Proclaim", "election/proclaim", etcd.ProclaimRequest, elections.proclaim),
        _row("v3electionpb.Election/Leader", "election/leader", etcd.LeaderRequest, elections.leader),
        _row("v3electionpb.Election/Observe", "election/observe", etcd.LeaderRequest, elections.observe),
        _row("v3electionpb.Election/Resign", "election/resign", etcd.ResignRequest, elections.resign),
        _row("Cluster/MemberList", "cluster/member/list", etcd.MemberListRequest, members.member_list),
        _row("Maintenance/Status", "maintenance/status", etcd.Empty, maintenance.status),
        _row("Maintenance/Alarm", "maintenance/alarm", etcd.AlarmRequest, alarms.alarm),
        _row("Maintenance/Defragment", "maintenance/defragment", etcd.Empty, maintenance.defragment),
        _row("Maintenance/Snapshot", "maintenance/snapshot", etcd.Empty, snapshots.snapshot),
        _row("Maintenance/Hash", "maintenance/hash", etcd.Empty, maintenance.hash),
        _row("Maintenance/HashKV", "maintenance/hashkv", etcd.HashKVRequest, maintenance.hash_kv),
        _row(
            "Maintenance/MoveLeader", "maintenance/transfer-leadership", etcd.MoveLeaderRequest, maintenance.move_leader
        ),
        *_auth_methods(auth, accounts),
        *_unsupported(),
    ]

    def with_leader_check(method: Method) -> Method:
        # A watch stream checks for the leader itself, because it first sends the responses that it has queued.
        if not method.streams_responses or method.run == watch.watch:
            return method
        return replace(method, run=leader_check.guarded(method.run))

    return [with_leader_check(method) for method in methods]


def _auth_methods(auth: AuthService, accounts: AccountService) -> list[Method]:
    return [
        _row("Auth/Authenticate", "auth/authenticate", etcd.AuthenticateRequest, auth.authenticate),
        _row("Auth/AuthStatus", "auth/status", etcd.Empty, auth.status),
        _row("Auth/AuthEnable", "auth/enable", etcd.Empty, accounts.enable),
        _row("Auth/AuthDisable", "auth/disable", etcd.Empty, accounts.disable),
        _row("Auth/UserAdd", "auth/user/add", etcd.AuthUserAddRequest, accounts.add_user),
        _row("Auth/UserGet", "auth/user/get", etcd.AuthName, accounts.get_user),
        _row("Auth/UserList", "auth/user/list", etcd.Empty, accounts.list_users),
        _row("Auth/UserDelete", "auth/user/delete", etcd.AuthName, accounts.delete_user),
        _row(
            "Auth/UserChangePassword",
            "auth/user/changepw",
            etcd.AuthUserChangePasswordRequest,
            accounts.change_password,
        ),
        _row("Auth/UserGrantRole", "auth/user/grant", etcd.AuthUserGrantRoleRequest, accounts.grant_role),
        _row("Auth/UserRevokeRole", "auth/user/revoke", etcd.AuthUserRevokeRoleRequest, accounts.revoke_role),
        _row("Auth/RoleAdd", "auth/role/add", etcd.AuthName, accounts.add_role),
        _row("Auth/RoleGet", "auth/role/get", etcd.AuthRoleName, accounts.get_role),
        _row("Auth/RoleList", "auth/role/list", etcd.Empty, accounts.list_roles),
        _row("Auth/RoleDelete", "auth/role/delete", etcd.AuthRoleName, accounts.delete_role),
        _row(
            "Auth/RoleGrantPermission",
            "auth/role/grant",
            etcd.AuthRoleGrantPermissionRequest,
            accounts.grant_permission,
        ),
        _row(
            "Auth/RoleRevokePermission",
            "auth/role/revoke",
            etcd.AuthRoleRevokePermissionRequest,
            accounts.revoke_permission,
        ),
    ]


_ALTERNATIVES: Final[Mapping[str, tuple[str, str]]] = {
    "KV/RangeStream": ("", "call Range, or run `ostraka range`"),
    "Cluster/MemberAdd": ("cluster/member/add", "run `ostraka node add`"),
    "Cluster/MemberRemove": ("cluster/member/remove", "run `ostraka node remove`"),
    "Cluster/MemberUpdate": ("cluster/member/update", "restart the node with `ostraka serve --advertise-replica`"),
    "Cluster/MemberPromote": ("cluster/member/promote", "run `ostraka node add`, which also promotes the node"),
    "Maintenance/Downgrade": ("maintenance/downgrade", "see `ostraka upgrade --help`"),
}
"""The JSON path of each method that is not served, and what to do instead."""


def _unsupported() -> Iterator[Method]:
    for name, (json_path, alternative) in _ALTERNATIVES.items():
        run = _rejecting(f"Ostraka does not implement etcd's {name.partition('/')[2]}: {alternative}")
        yield replace(_row(name, json_path, etcd.Empty, run), is_supported=False)


def _rejecting(message: str) -> Callable[[Any, EtcdRpc], Any]:
    async def reject(request: Any, rpc: EtcdRpc) -> NoReturn:
        raise EtcdError(Status.UNIMPLEMENTED, message)

    return reject
