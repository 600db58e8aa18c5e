"""The latest notices of all nodes. A notice describes one replica: its group, its epoch and its progress.

Notices are hints for routing, for creating replicas and for deciding when a move may proceed. Consensus does not depend
on them. Each node sends the notices of all its replicas with every report (`status/reporter.py`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.wire.membership_pb2 import Move, Notice, Notices, Observations

EXPIRY_S = 3.5
"""A node's notices are disregarded once they are this old. They are sent at least once per second."""

FIRST_NOTICES_S = 2.0
"""How long after opening its groups a node may still lack the first notices of a running node."""


class Slowness(Enum):
    """Why a node is too slow to lead."""

    CPU = auto()
    DISK = auto()


class ManualTransfer(NamedTuple):
    """When an operator transferred the leadership of a shard, and to which node."""

    at: float
    target: NodeId


class _Posted(NamedTuple):
    notices: Notices
    by_group: dict[int, Notice]
    at: float


class NoticeBoard:
    """Keeps the latest notices of each node, including this one."""

    def __init__(self, clock: Clock) -> None:
        self.listeners: list[Callable[[NodeId, Notices], object]] = []
        """Called with each set of notices that is posted."""
        self.requested_moves: Sequence[Move] = ()
        """The moves that this node requests with its own notices. Only the leader of the system group sets any."""
        self.observations = Observations()
        """What this node has observed about the other nodes, which it sends with its notices."""
        self.slowness: Slowness | None = None
        """Why this node is too slow to lead, or was recently. It sends that with its notices."""
        self.leader_waits_for: Mapping[int, str] = {}
        """Why this node has not transferred each shard to a fit voter in a better location yet, for its notices."""
        self.manual_transfers: dict[int, ManualTransfer] = {}
        """The operators' recent transfers that this node has executed, by shard. Its notices name them."""
        self.on_news: Callable[[], object] = lambda: None
        """Call this when one of this node's notices or its `requested_moves` has changed, to send them promptly."""
        self._clock = clock
        self._posted: dict[NodeId, _Posted] = {}

    def post(self, node: NodeId, notices: Notices) -> None:
        """Replace the notices of a node."""
        if node not in self._posted:  # Forget the silent nodes, so that removed ones do not accumulate.
            self._posted = {other: posted for other, posted in self._posted.items() if self._current(other) is not None}
        by_group = {notice.group: notice for notice in notices.replicas}
        self._posted[node] = _Posted(notices, by_group, self._clock.now())
        for listener in self.listeners:
            listener(node, notices)

    def of_node(self, node: NodeId) -> Notices | None:
        """Return the current notices of a node, or None if it has not sent any recently."""
        posted = self._current(node)
        return None if posted is None else posted.notices

    def of_replica(self, node: NodeId, group: int) -> Notice | None:
        """Return the current notice about a node's replica of a group, or None."""
        posted = self._current(node)
        return None if posted is None else posted.by_group.get(group)

    def current(self) -> Iterator[tuple[NodeId, Notices]]:
        """Yield each node that has sent notices recently, with those notices."""
        for node in self._posted:
            notices = self.of_node(node)
            if notices is not None:
                yield node, notices

    def _current(self, node: NodeId) -> _Posted | None:
        posted = self._posted.get(node)
        return posted if posted is not None and self._clock.now() <= posted.at + EXPIRY_S else None
