"""Failover: abandons call attempts that wait at a frozen, deposed or cut-off node, so that they are retried elsewhere.

A timeout cannot distinguish a frozen leader from a slow one, and resending to a slow leader only adds load. So when
an attempt is overdue, the client asks its node for the shard leaders. If that node does not respond, or knows no
leader, the client asks a second node. It prefers a voter of the shard, which learns of a new leader first.
An attempt is abandoned only on one of these findings:

1. A node reports another leader than the one that the client knew when it sent the attempt. This does not apply if
   the node that the client took for the leader says so itself: it is running, and it forwards the command.
2. The attempt's node knows no leader for the shard, but the second node does.
3. The attempt's node has sent nothing since it was asked, but a second node, asked `SILENT_S` later, has responded.
4. The attempt is a simple query to a load balancer, which has answered a query that was sent `SILENT_S` later.

The request of a watch depends on no leader, so only a silent node ends it. A load balancer may send a query to
another node than the attempt, so the stream of an overdue attempt is tested there as well (`reconnection.py`).

An abandoned attempt ends as if its connection had broken: its outcome is unknown unless it was never sent. The layers
above decide whether it can be repeated. At most one query per node is in flight, however many attempts are overdue.
None is sent while the whole cluster is slow or down (`suspension.py`).

The query is `Cluster.Shards`, which every release implements. Keepalive pings cannot replace it, because they take 7 s
to detect a frozen node, and miss a node that is cut off from the others.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from ostraka._core.routing.nodes import SILENT_S
from ostraka._core.routing.router import SYSTEM_SHARD, Router
from ostraka._transport import SHARDS, Transport, TransportError
from ostraka._transport.connection import ConnectionPool
from ostraka._util.background import Background
from ostraka._util.clock import Clock, Timer
from ostraka.errors import Status, to_wire
from ostraka.v1.cluster_pb2 import ShardsRequest, ShardsResponse
from ostraka.v1.common_pb2 import NOT_LEADER, REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Command, Error

OVERDUE_S: Final = 0.5
"""The time after which an attempt of a call is overdue, and the interval at which overdue ones are examined."""
RECHECK_S: Final = 1.0
"""The time until a slow call is checked again, after its node has confirmed that the shard's leader is unchanged."""
LONG_OVERDUE_S: Final = 2.0
"""The time after which a long poll, which is slow by design, is checked for a failed leader, and the interval between
such checks. A read that any replica can serve also waits this long for its first check."""
QUERY_TIMEOUT_S: Final = 3.0
SLOW_LINK_BYTES_PER_S: Final = 100_000
"""The slowest network speed that failover allows for.

A health query may be queued behind large requests, so a node may stay silent for as long as those requests take at this
speed.
"""


class Checks(NamedTuple):
    """The schedule on which failover checks an attempt."""

    first_s: float
    """The time from the start of the attempt to its first check."""
    interval_s: float | None
    """The time between later checks, or None if it depends on the attempt's command."""


@dataclass(slots=True, eq=False)
class MonitoredAttempt:
    """One attempt of a call at one node."""

    address: str
    key: bytes | None
    """A key of the shard whose leader the call depends on, or None if it depends on no leader."""
    leader: str | None
    """The address of the leader that the attempt depends on: the one known at its start, or else the first reported."""
    began: float
    due: float
    """The time of the attempt's next check."""
    command: bytes
    """The serialized command if only the leader can execute it, and otherwise empty."""
    abandon: Callable[[Error], object]
    recheck_s: float | None
    """The interval between checks of this attempt for a failed leader.

    None means that it depends on the command. It is then computed when the attempt becomes overdue.
    """
    node_lacks_leader: bool = False
    """Whether the attempt's own node has last reported that it knows no leader for the shard."""
    is_query: bool = False
    """Whether this is a unary call that a running node answers immediately."""
    is_unary_write: bool = False
    """Whether this is a unary write that a former leader completes like a command. It could not be repeated."""


class Failover:
    """Abandons call attempts that are stuck at a frozen or deposed leader, so that they are retried at another node.

    Call `watch` when an attempt begins and `forget` when it ends.
    """

    def __init__(
        self,
        router: Router,
        connections: ConnectionPool,
        transport: Transport,
        clock: Clock,
        *,
        check_stream: Callable[[str], None],
        is_suspended: Callable[[], bool],
        forbid_detour: Callable[[str], None],
    ) -> None:
        """Create the component.

        `check_stream` starts a test of the stream to an address (`reconnection.py`). `is_suspended` returns whether
        health checks are suspended. `forbid_detour` makes calls wait for the connection to an address (`detours.py`).
        """
        self._forbid_detour = forbid_detour
        self._is_suspended = is_suspended
        self._check_stream = check_stream
        self._router = router
        self._connections = connections
        self._transport = transport
        self._clock = clock
        self._attempts: dict[MonitoredAttempt, None] = {}
        self._timer: Timer | None = None
        self._background = Background()
        self._queried: set[str] = set()
        """The addresses with a query in flight."""
        self._unanswered_since: dict[str, float] = {}
        """For each node with overdue calls, the time of its first unanswered query for the shard leaders."""
        self._closed = False

    def watch(
        self,
        address: str,
        key: bytes | None,
        now: float,
        abandon: Callable[[Error], object],
        checks: Checks,
        command: bytes = b"",
    ) -> MonitoredAttempt:
        """Start monitoring an attempt of a call. `abandon` must end the attempt with the error that it is given.

        `key` selects the shard whose leader the attempt depends on. Pass `command` if only that leader can execute it.
        """
        leader = None if key is None else self._router.last_leader(key)
        first_check_s, recheck_s = checks
        attempt = MonitoredAttempt(address, key, leader, now, now + first_check_s, command, abandon, recheck_s)
        self._attempts[attempt] = None
        if self._timer is None and not self._closed:
            self._timer = self._clock.call_at(now + OVERDUE_S, self._examine)
        return attempt

    def forget(self, attempt: MonitoredAttempt) -> None:
        """Stop monitoring an attempt of a call."""
        self._attempts.pop(attempt, None)

    async def close(self) -> None:
        """Stop monitoring calls for failed leaders, and cancel the queries to nodes that are in flight."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._background.cancel()

    def _examine(self) -> None:
        """Ask the nodes that have overdue calls for the shard leaders, and ask a second node if necessary."""
        now = self._clock.now()
        self._timer = self._clock.call_at(now + OVERDUE_S, self._examine) if self._attempts else None

        overdue: list[MonitoredAttempt] = []
        if not self._is_suspended():
            self._assign_intervals(now)
            overdue = self._overdue(now)

        # A node is suspect if it knows no leader, or if it has not responded to the query of an earlier examination.
        unanswered = self._unanswered_since
        suspects = [attempt for attempt in overdue if attempt.node_lacks_leader or attempt.address in unanswered]

        # Ask each node that has overdue attempts, and forget the other nodes.
        self._unanswered_since = {attempt.address: unanswered.get(attempt.address, now) for attempt in overdue}
        for address in self._unanswered_since:
            self._query(address, now)
            if self._router.nodes.is_shared(address):
                self._check_stream(address)

        if suspects:
            self._ask_second_node(suspects, now)

    def _ask_second_node(self, suspects: list[MonitoredAttempt], now: float) -> None:
        """Ask a second node about attempts whose node is silent or knows no leader."""
        # A voter of the shard learns of a new leader first.
        keys = {attempt.key for attempt in suspects if attempt.key is not None}
        voters = {address for key in keys for address in self._router.voters_of(key) or ()}
        candidates = (address for address in self._router.nodes.each(voters) if address not in self._queried)
        second_node = next(candidates, None)
        if second_node is not None:
            self._query(second_node, now)

    def _assign_intervals(self, now: float) -> None:
        """Give each newly due attempt its interval between checks, and postpone it if it is a long poll."""
        # A command is decoded only when its attempt first becomes due, which saves CPU time.
        for attempt in self._attempts:
            if attempt.recheck_s is None and attempt.due <= now:
                attempt.recheck_s = RECHECK_S
                if _is_long_poll(attempt.command):
                    attempt.due = attempt.began + LONG_OVERDUE_S
                    attempt.recheck_s = LONG_OVERDUE_S

    def _overdue(self, now: float) -> list[MonitoredAttempt]:
        """Return the attempts that are due for a check."""
        return [attempt for attempt in self._attempts if attempt.due <= now]

    def _query(self, address: str, now: float) -> None:
        if address not in self._queried:
            self._queried.add(address)
            self._background.start(self._ask_for_leaders(address, now))

    async def _ask_for_leaders(self, address: str, asked_at: float) -> None:
        try:
            response = await SHARDS.call(self._transport, address, ShardsRequest(), QUERY_TIMEOUT_S)
        except TransportError as failed:
            if failed.error.detail.reason != REASON_UNSPECIFIED:  # The node rejected the query, so it is running.
                self._unanswered_since.pop(address, None)
        else:
            self._unanswered_since.pop(address, None)
            self._judge(address, asked_at, _Leaders(response))
        finally:
            self._queried.discard(address)

    def _judge(self, source: str, asked_at: float, leaders: _Leaders) -> None:
        """Abandon overdue calls that wait at a deposed or silent node, given the leaders that `source` reported."""
        self._assign_intervals(asked_at)
        overdue = self._overdue(asked_at)
        # The response of an ejected node does not show that a retry would find a better node than the silent one.
        silent = set() if self._router.nodes.is_ejected(source) else self._silent_nodes(asked_at)
        # This list is made first, because judging an attempt updates its `node_lacks_leader`.
        unsuspected = [attempt for attempt in overdue if not attempt.node_lacks_leader]
        for attempt in overdue:
            leader = "" if attempt.key is None else leaders.of(attempt.key)
            self._judge_attempt(attempt, source, leader, asked_at, is_silent=attempt.address in silent)

        # If a node has just reported that it knows no leader, a second node is asked immediately. Waiting for the next
        # examination would cost the renewal of a short lease much of the time that it has left.
        suspects = [attempt for attempt in unsuspected if attempt.node_lacks_leader]
        if suspects:
            self._ask_second_node(suspects, self._clock.now())

    def _judge_attempt(
        self, attempt: MonitoredAttempt, source: str, leader: str, asked_at: float, *, is_silent: bool
    ) -> None:
        """Abandon an overdue attempt if the report of `source` justifies that.

        `leader` is the reported leader of the attempt's shard, or empty if there is none. `is_silent` means that the
        attempt's node has stopped responding.
        """
        is_own_node = attempt.address == source
        if is_own_node:
            self._record_own_report(attempt, leader)
        attempt.leader = attempt.leader or leader

        # Only evidence ends an attempt, because resending to a leader that is merely slow would add to its load.
        has_new_leader = leader != attempt.leader
        is_cut_off = attempt.node_lacks_leader and leader != attempt.address
        if attempt.key is not None and leader and (has_new_leader or is_cut_off):
            self._redirect(attempt, attempt.key, leader)
        elif is_silent or (is_own_node and self._was_overtaken(attempt, asked_at)):
            self._abandon(attempt, to_wire(Status.UNAVAILABLE, "the node has stopped responding"))
        elif is_own_node and not attempt.node_lacks_leader:
            attempt.due = asked_at + (attempt.recheck_s or RECHECK_S)

    def _record_own_report(self, attempt: MonitoredAttempt, leader: str) -> None:
        """Record the leader that the attempt's own node has reported. It is empty if that node knows none."""
        attempt.node_lacks_leader = attempt.key is not None and not leader

        # A former leader that names its successor is running, and forwards the command, so the attempt continues.
        is_at_assumed_leader = attempt.address == attempt.leader
        is_forwarded = bool(attempt.command) or attempt.is_unary_write
        if is_forwarded and attempt.key is not None and leader and is_at_assumed_leader:
            self._router.record_leader(attempt.key, leader)
            attempt.leader = leader

    def _redirect(self, attempt: MonitoredAttempt, key: bytes, leader: str) -> None:
        """Abandon an attempt in such a way that its retry goes to `leader`."""
        self._router.record_leader(key, leader)
        self._forbid_detour(leader)  # A detour could lead back to the node that the call is leaving.

        why = f"the node has not responded, and {leader} leads the shard"
        error = to_wire(Status.UNAVAILABLE, why, reason=NOT_LEADER)
        error.detail.leader_address = leader
        self._abandon(attempt, error)

    def _silent_nodes(self, now: float) -> set[str]:
        """Return the addresses that have sent nothing for `SILENT_S`, although they were asked for the leaders."""
        request_bytes = Counter[str]()
        for attempt in self._attempts:
            request_bytes[attempt.address] += len(attempt.command)

        silent = set()
        for address, since in self._unanswered_since.items():
            silence_s = now - max(since, self._connections.heard_at(address))
            upload_s = request_bytes[address] // SLOW_LINK_BYTES_PER_S  # The query may be queued behind large requests.
            if silence_s >= SILENT_S + upload_s:
                silent.add(address)
        return silent

    def _was_overtaken(self, attempt: MonitoredAttempt, asked_at: float) -> bool:
        """Return whether the attempt is a query to a load balancer, which has just answered a much later one."""
        is_overdue = attempt.is_query and asked_at - attempt.began >= SILENT_S
        return is_overdue and self._router.nodes.is_shared(attempt.address)

    def _abandon(self, attempt: MonitoredAttempt, error: Error) -> None:
        self.forget(attempt)
        attempt.abandon(error)


class _Leaders:
    """The shard leaders that one node reported, which can be looked up by any key of a shard."""

    def __init__(self, response: ShardsResponse) -> None:
        shards = sorted((shard.start, shard.leader_address) for shard in response.shards if shard.shard != SYSTEM_SHARD)
        self._starts = [start for start, _ in shards]
        self._addresses = ["", *(address for _, address in shards)]  # No shard has the keys before the first start.

    def of(self, key: bytes) -> str:
        """The address of the leader of the key's shard, or an empty string if the node knows none."""
        return self._addresses[bisect_right(self._starts, key)]


def _is_long_poll(command: bytes) -> bool:
    parsed = Command.FromString(command)
    return parsed.HasField("wait") or bool(parsed.locks.after_revision)
