"""The kinds of events, and the parts of an event that only admins may read."""

from collections.abc import Iterable, Mapping
from enum import StrEnum, auto
from typing import Final

from ostraka.v1.events_pb2 import ClusterEvent

MESSAGE_MAX: Final = 1000
"""A longer message is cut off after this many characters."""

NAMES_MAX: Final = 64
"""The number of nodes that an event may name. The names in an interrupted request have not been validated."""

NAME_MAX: Final = 128
"""A longer name of a node is cut off after this many characters."""

INFO = ClusterEvent.INFO
WARNING = ClusterEvent.WARNING
ERROR = ClusterEvent.ERROR


class Kind(StrEnum):
    """The kinds of events. The values appear in the API, and each kind has its own share of the history."""

    LOG_STARTED = auto()
    NODE_STARTED = auto()
    NODE_STOPPED = auto()
    NODE_PAUSED = auto()
    NODE_UPGRADED = auto()
    NODE_DOWN = auto()
    NODE_DEAD = auto()
    NODE_UP = auto()
    NODE_JOINED = auto()
    NODE_CHANGED = auto()
    NODE_REMOVED = auto()
    LEADER_CHANGED = auto()
    SHARD_UNAVAILABLE = auto()
    SHARD_AVAILABLE = auto()
    SHARD_SPLIT = auto()
    REPLICA_MOVED = auto()
    REPLICA_REBUILT = auto()
    HISTORY_DISCARDED = auto()
    PROBLEM_STARTED = auto()
    PROBLEM_ENDED = auto()
    CLUSTER_UPGRADED = auto()
    CHANGE_REQUESTED = auto()
    SPLIT_REQUESTED = auto()
    TRANSFER_REQUESTED = auto()
    ACCESS_CHANGED = auto()
    KEYS_DELETED = auto()
    DELETE_INTERRUPTED = auto()
    USER_THROTTLED = auto()
    BACKUP_COMPLETED = auto()
    RESTORE_COMPLETED = auto()

    def event(
        self,
        message: str,
        severity: ClusterEvent.Severity.ValueType = INFO,
        *,
        nodes: Iterable[str] = (),
        shards: Iterable[int] = (),
    ) -> ClusterEvent:
        """Build an event of this kind, which has no ID and no time yet."""
        if len(message) > MESSAGE_MAX:
            message = message[:MESSAGE_MAX] + "..."
        shortened = [name[:NAME_MAX] for name in nodes if name]
        names = list(dict.fromkeys(shortened))[:NAMES_MAX]
        return ClusterEvent(kind=self, severity=severity, message=message, nodes=names, shards=sorted(set(shards)))


PRIVATE: Final[Mapping[str, str]] = {
    Kind.ACCESS_CHANGED: "A change of the access policy was requested. Only admins can see the details.",
    Kind.KEYS_DELETED: "A client deleted many keys. Only admins can see the details.",
    Kind.DELETE_INTERRUPTED: "A request to delete a range of keys was interrupted. Only admins can see the details.",
    Kind.USER_THROTTLED: "A user is being throttled. Only admins can see the details.",
}
"""The kinds whose messages only admins may read, with the message that other users get."""


def redact(events: Iterable[ClusterEvent]) -> None:
    """Remove the names of users, the details of the access policy, and the keys and addresses of clients."""
    for event in events:
        event.user = ""
        event.message = PRIVATE.get(event.kind, event.message)
