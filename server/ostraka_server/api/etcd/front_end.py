"""Constructs the services of etcd's API for one node. They know neither gRPC nor HTTP."""

from dataclasses import replace
from typing import Any, Final

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.accounts import AccountService
from ostraka_server.api.etcd.alarms import AlarmService
from ostraka_server.api.etcd.auth import AuthService
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply, needs_admin, resend_elsewhere
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.api.etcd.maintenance import MaintenanceService
from ostraka_server.api.etcd.members import Members
from ostraka_server.api.etcd.methods import Method, method_table
from ostraka_server.api.etcd.snapshots import SnapshotService
from ostraka_server.base.config import Config
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.access.guard import Guard, client_caller
from ostraka_server.services.status.node_status import NodeStatus

_NEEDING_SPACE: Final = (
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Lease/LeaseGrant",
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Proclaim",
)
"""The methods that a NOSPACE alarm stops."""

_NOT_REPEATED: Final = frozenset(
    f"/etcdserverpb.{name}" for name in ("KV/Put", "KV/DeleteRange", "KV/Txn", "KV/Compact", "Auth/Authenticate")
)
"""The methods that etcd's Go client retries at another endpoint only after the error `resend_elsewhere`."""


class EtcdApi:
    """The methods of etcd's API, which both of its ports serve."""

    def __init__(
        self,
        config: Config,
        keyspace: Keyspace,
        *,
        status: NodeStatus,
        board: NoticeBoard,
        guard: Guard,
        admin: Dispatcher,
    ) -> None:
        self.keyspace = keyspace
        self.version = config.etcd.reported_version
        self.members = Members(keyspace, status, board, has_tls=config.tls.cert is not None)
        self.alarms = AlarmService(keyspace, self.members, status, board, admin)
        self.snapshots = SnapshotService(keyspace, status, admin, config.data_dir, self.version)
        maintenance = MaintenanceService(keyspace, self.members, self.alarms, status, admin, self.version)
        auth = AuthService(guard, self.members)
        accounts = AccountService(keyspace, self.members, guard, admin)

        table = method_table(
            keyspace, config.etcd, self.members, maintenance, self.snapshots, self.alarms, auth, accounts
        )
        self.methods = [self._stopped_by_alarms(method) for method in table]

    def _stopped_by_alarms(self, method: Method) -> Method:
        if method.path not in _NEEDING_SPACE:
            return method
        return replace(method, run=self.alarms.needing_space(method.run))

    def check_enabled(self, method: Method) -> None:
        """Raise EtcdError if this node cannot serve a supported method yet. Call this before `method.run`."""
        if method.is_supported:
            _ = self.keyspace.prefix  # This raises if the prefix is unknown.

    def redirect_go_client(self, method: Method) -> None:
        """Raise the error that sends a write of etcd's Go client to another node, if this one is not in service.

        An etcd member that is out of service accepts no connections, so the client's round robin skips it. This node
        does accept them, and would fail its share of the writes.
        """
        if method.path in _NOT_REPEATED:
            try:
                self.keyspace.check_accepting()
                self.check_enabled(method)
            except EtcdError as error:
                if error.code == Status.UNAVAILABLE:
                    raise resend_elsewhere() from None
                raise


def is_read(path: str, request: Any) -> bool:
    """Return whether a request only reads keys, so that its response can be produced again."""
    if path != "/etcdserverpb.KV/Txn":
        return path == "/etcdserverpb.KV/Range"
    for operation in (*request.success, *request.failure):
        if operation.HasField("request_txn"):
            if not is_read(path, operation.request_txn):
                return False
        elif not operation.HasField("request_range"):
            return False
    return True


def admission_error(rejection: Reply) -> EtcdError:
    """Translate the error with which a port rejects an RPC of the current caller before running it."""
    reason = rejection.error.detail.reason
    caller = client_caller()
    if reason == Reason.UNAUTHENTICATED and caller is not None and caller.is_anonymous:
        return Known.USER_EMPTY.error(rejection)  # This error makes a client log in for the first time.
    if reason == Reason.PERMISSION_DENIED and caller is not None and caller.is_etcd_root:
        return needs_admin("log in as an admin, with its token as the password")
    return from_reply(rejection)
