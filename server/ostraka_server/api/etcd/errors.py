"""The errors of etcd's API, and their translation from native error replies.

etcd's clients recognize some errors by their exact text. This module is the only place that has those strings. Every
other error keeps Ostraka's own message.
"""

from enum import Enum, StrEnum

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.conditions import Condition, is_overloaded


class EtcdError(Exception):
    """The failure of an RPC, with the status code and the message that its client receives."""

    def __init__(self, code: Status, message: str, *, reply: Reply | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.reply = reply
        """The native reply from which the error was translated, if any."""

    @property
    def reason(self) -> Reason.ValueType:
        """The reason of the native error, or REASON_UNSPECIFIED if there was none."""
        return Reason.REASON_UNSPECIFIED if self.reply is None else self.reply.error.detail.reason


class Known(Enum):
    """The errors whose text clients compare byte for byte. Each member has a status code and a message."""

    EMPTY_KEY = Status.INVALID_ARGUMENT, "key is not provided"
    KEY_NOT_FOUND = Status.INVALID_ARGUMENT, "key not found"
    VALUE_PROVIDED = Status.INVALID_ARGUMENT, "value is provided"
    LEASE_PROVIDED = Status.INVALID_ARGUMENT, "lease is provided"
    TOO_MANY_OPERATIONS = Status.INVALID_ARGUMENT, "too many operations in txn request"
    DUPLICATE_KEY = Status.INVALID_ARGUMENT, "duplicate key given in txn request"
    INVALID_SORT_OPTION = Status.INVALID_ARGUMENT, "invalid sort option"
    REQUEST_TOO_LARGE = Status.INVALID_ARGUMENT, "request is too large"
    COMPACTED = Status.OUT_OF_RANGE, "mvcc: required revision has been compacted"
    FUTURE_REVISION = Status.OUT_OF_RANGE, "mvcc: required revision is a future revision"
    NO_SPACE = Status.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
    TOO_MANY_REQUESTS = Status.RESOURCE_EXHAUSTED, "too many requests"

    LEASE_NOT_FOUND = Status.NOT_FOUND, "requested lease not found"
    LEASE_EXISTS = Status.FAILED_PRECONDITION, "lease already exists"
    LEASE_TTL_TOO_LARGE = Status.OUT_OF_RANGE, "too large lease TTL"

    AUTHENTICATION_FAILED = Status.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"
    AUTHENTICATION_OFF = Status.FAILED_PRECONDITION, "authentication is not enabled"
    USER_EMPTY = Status.INVALID_ARGUMENT, "user name is empty"
    INVALID_TOKEN = Status.UNAUTHENTICATED, "invalid auth token"
    PERMISSION_DENIED = Status.PERMISSION_DENIED, "permission denied"

    USER_EXISTS = Status.FAILED_PRECONDITION, "user name already exists"
    USER_NOT_FOUND = Status.FAILED_PRECONDITION, "user name not found"
    ROLE_EMPTY = Status.INVALID_ARGUMENT, "role name is empty"
    ROLE_EXISTS = Status.FAILED_PRECONDITION, "role name already exists"
    ROLE_NOT_FOUND = Status.FAILED_PRECONDITION, "role name not found"
    ROLE_NOT_GRANTED = Status.FAILED_PRECONDITION, "role is not granted to the user"
    PERMISSION_NOT_GIVEN = Status.INVALID_ARGUMENT, "permission not given"
    PERMISSION_NOT_GRANTED = Status.FAILED_PRECONDITION, "permission is not granted to the role"
    INVALID_MANAGEMENT = Status.INVALID_ARGUMENT, "invalid auth management"
    NO_ROOT_USER = Status.FAILED_PRECONDITION, "root user does not exist"
    NO_ROOT_ROLE = Status.FAILED_PRECONDITION, "root user does not have root role"

    MEMBER_NOT_FOUND = Status.NOT_FOUND, "member not found"
    BAD_TRANSFEREE = Status.FAILED_PRECONDITION, "bad leader transferee"
    NOT_LEADER = Status.FAILED_PRECONDITION, "not leader"
    NO_LEADER = Status.UNAVAILABLE, "no leader"
    STOPPED = Status.UNAVAILABLE, "server stopped"
    TIMED_OUT = Status.UNAVAILABLE, "request timed out"
    LEADER_FAILED = Status.UNAVAILABLE, "request timed out, possibly due to previous leader failure"

    def __init__(self, code: Status, text: str) -> None:
        self.code = code
        self.message = f"etcdserver: {text}"

    def error(self, reply: Reply | None = None) -> EtcdError:
        """Return the exception to raise. `reply` is the native error that caused it."""
        return EtcdError(self.code, self.message, reply=reply)

    def describes(self, error: EtcdError) -> bool:
        """Return whether `error` is this error. Like etcd's clients, it compares the status code and the message."""
        return (error.code, error.message) == (self.code, self.message)


class RecipeFailure(StrEnum):
    """The errors of the lock and election services. Clients have only their text, because the code is UNKNOWN."""

    SESSION_EXPIRED = "mutex: session is expired"
    NOT_LEADER = "election: not leader"
    NO_LEADER = "election: no leader"
    LEADER_MISSING = '"leader" field must be provided'

    def error(self) -> EtcdError:
        """Return the exception to raise."""
        return EtcdError(Status.UNKNOWN, self.value)


class WatchRejection(StrEnum):
    """The values of `cancel_reason` for a request to create an invalid watch."""

    EMPTY_RANGE = "mvcc: watcher range is empty"
    DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"


_BY_REASON = {
    Reason.COMPACTED: Known.COMPACTED,
    Reason.FUTURE_REVISION: Known.FUTURE_REVISION,
    Reason.NO_SUCH_KEY: Known.KEY_NOT_FOUND,
    Reason.LEASE_EXISTS: Known.LEASE_EXISTS,
    Reason.NO_SUCH_LEASE: Known.LEASE_NOT_FOUND,
    Reason.UNAUTHENTICATED: Known.INVALID_TOKEN,
    Reason.PERMISSION_DENIED: Known.PERMISSION_DENIED,
    Reason.OVERLOADED: Known.TOO_MANY_REQUESTS,
    Reason.DEADLINE: Known.TIMED_OUT,
    Reason.NO_LEADER: Known.NO_LEADER,
    Reason.NOT_LEADER: Known.NO_LEADER,
    Reason.SHUTTING_DOWN: Known.STOPPED,
}


def from_reply(reply: Reply) -> EtcdError:
    """Translate a native error reply. An unknown outcome always has the code UNAVAILABLE."""
    error = reply.error
    reason = error.detail.reason
    if not error.detail.surely_not_done:
        # etcd's Go client does not repeat a write after either of these errors.
        timeout = Known.TIMED_OUT if reason == Reason.DEADLINE else Known.LEADER_FAILED
        return timeout.error(reply)

    # A full disk has the same reason as other overloads, and differs only in its retry delay.
    if is_overloaded(reply) and error.detail.retry_after_ms == Condition.DISK_LOW.retry_after_ms:
        return Known.NO_SPACE.error(reply)
    if reason == Reason.QUOTA_EXCEEDED:
        return EtcdError(Known.NO_SPACE.code, f"{Known.NO_SPACE.message}: {error.message}", reply=reply)
    known = _BY_REASON.get(reason)
    if known is not None:
        return known.error(reply)
    return EtcdError(Status(error.code), error.message, reply=reply)


def deadline_exceeded() -> EtcdError:
    """Build the error for a JSON call whose timeout has passed. Its outcome is unknown, and clients know its text."""
    return EtcdError(Status.DEADLINE_EXCEEDED, "context deadline exceeded")


def not_enabled() -> EtcdError:
    """Build the error for a request to a node that knows that the API has not been enabled."""
    return EtcdError(
        Status.FAILED_PRECONDITION, "the etcd API is not enabled in this cluster: run `ostraka etcd enable`"
    )


def catching_up() -> EtcdError:
    """Build the error of a node that does not know yet whether the API is enabled, or which shard has it."""
    return EtcdError(
        Status.UNAVAILABLE,
        "this node has not caught up with the cluster's settings yet: try again, or use another node. If that "
        "continues, see `ostraka health` and `ostraka etcd status`",
    )


def leader_unreachable() -> EtcdError:
    """Build the error for a stream whose node has only just lost the leader. Clients open another stream after it."""
    return EtcdError(Status.UNAVAILABLE, "this node cannot reach a leader now: try again, or use another node")


def resend_elsewhere() -> EtcdError:
    """Build the only kind of UNAVAILABLE after which etcd's Go client sends a write again, to its next endpoint.

    It may be returned only for a request that this node has not begun to execute.
    """
    return EtcdError(Status.UNAVAILABLE, "there is no connection available")


def needs_admin(remedy: str) -> EtcdError:
    """Build the error for a request that etcd would allow, but that affects more than etcd's prefix."""
    return EtcdError(
        Status.PERMISSION_DENIED,
        f"{Known.PERMISSION_DENIED.message}: this request affects the whole cluster, so it needs Ostraka's permission "
        f"admin: {remedy}, or set etcd.root_is_admin on the nodes",
    )


def cancel_reason(error: EtcdError) -> str:
    """Return the `cancel_reason` of a watch that an error ends. It has the form in which Go prints a gRPC status."""
    go_name = error.code.name.title().replace("_", "")
    return f"rpc error: code = {go_name} desc = {error.message}"
