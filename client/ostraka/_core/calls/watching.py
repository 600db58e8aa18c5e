"""Sends the requests of one watch, and finds another node for it after a failure.

A *part* is the share of the watched range that lies in one shard (`_protocol/feed/feed.py`).

Rule 1. Each part of a watch stays with one node, which then has the part's next changes in memory. It leaves a
node that is not a voter of its shard as soon as a voter is usable.
Rule 2. After a failure, a request that does not wait finds the next node. A node that cannot serve the watch is
therefore noticed within the client's timeout, and not only after a long poll.
Rule 3. A watch that has started is retried for as long as the client is open. An outage is logged once.
Rule 4. A watch ends if the client moves to another cluster, whose revisions are unrelated to the watch's position.
Rule 5. The snapshots that release held events go to the leader of the first shard, so that all watches share them.
"""

import logging
from collections.abc import Callable
from typing import Final

from ostraka._core.calls.caller import ClusterCaller
from ostraka._protocol.feed.feed import CLUSTER_REPLACED
from ostraka._protocol.feed.stalls import describe_shard
from ostraka._util.clock import Clock
from ostraka.errors import Compacted, OstrakaError, PermissionDenied, Retryable, _ChangesCompacted
from ostraka.v1.exchange_pb2 import Command, Reply

LONG_POLL_S: Final = 40.0
"""The timeout of a request that waits for changes. The node responds after 30 seconds at the latest."""

RETRY_PAUSE_S: Final = 0.2

_logger: Final = logging.getLogger("ostraka")


class WatchSource:
    """The `FeedSource` of one watch's feed. `name` describes the watch in log messages.

    `on_interrupted` is called whenever a request for changes fails, after which the watch may be behind. `check_s` is
    the interval at which failover checks the node of a request that waits for changes.
    """

    is_short_of_memory = False

    def __init__(
        self,
        caller: ClusterCaller,
        clock: Clock,
        timeout: float,
        name: str,
        on_interrupted: Callable[[], None],
        check_s: float,
    ) -> None:
        self._check_s = check_s
        self._on_interrupted = on_interrupted
        self._caller = caller
        self._clock = clock
        self._timeout = timeout
        self._name = name
        self._addresses: dict[bytes, str] = {}
        """The node that serves each part, by the part's first key."""
        self._shards: dict[bytes, int] = {}
        """The number of each part's shard, for messages."""
        self._failing: set[bytes] = set()
        """The first keys of the parts that are interrupted. An empty key stands for the other reads."""
        self._lost: dict[bytes, None] = {}
        """The first keys of the parts that have lost their node, and have not found another one yet."""
        self._obstacle: str | None = None
        self._cluster = 0
        """The id of the cluster that has first responded, or 0."""

    @property
    def waiting_for(self) -> str | None:
        """The shard or the transaction that keeps the watch from delivering changes, or None."""
        lost = list(self._lost)  # Any thread may call this.
        return self._obstacle or (describe_shard(self._shards.get(lost[0], 0), lost[0]) if lost else None)

    def report_stall(self, obstacle: str | None) -> None:
        """Record and log what holds the feed's events back, or with None that they flow again."""
        if obstacle is None:
            _logger.warning("%s is no longer waiting", self._name)
        elif obstacle != self._obstacle:
            _logger.warning("%s is waiting for %s", self._name, obstacle)
        if self._obstacle is None:
            self._caller.meter.count_stall()
        self._obstacle = obstacle

    async def follow(self, command: Command) -> Reply:
        """Send a read of a running watch, and keep trying during an outage."""
        key = command.changes.key  # It is empty if the command reads a position or a page of the initial state.
        attempt = 0
        while True:
            attempt += 1
            try:
                if key:
                    reply = await self._poll(command, attempt)
                else:
                    reply = await self._call(command)
            except Compacted as error:
                raise _ChangesCompacted(error.why, detail=error.detail) from None
            except PermissionDenied as error:
                raise self._denied(error) from None
            except Retryable as error:
                if not self._failing:
                    cause = f"{error.what}: {error.why}"  # The error's remedy is for a caller that has to retry.
                    _logger.warning("%s is interrupted, and will continue where it stopped: %s", self._name, cause)
                self._failing.add(key)
                if key:
                    self._lost[key] = None
                self._on_interrupted()
                await self._caller.pause(self._clock.now() + RETRY_PAUSE_S)
                continue
            if reply is not None:
                self._recovered(key)
                return reply

    async def call(self, command: Command) -> Reply:
        """Send a read for which the user is waiting, and fail if the cluster is unavailable."""
        try:
            return await self._call(command)
        except PermissionDenied as error:
            raise self._denied(error) from None

    def _denied(self, error: PermissionDenied) -> PermissionDenied:
        """Name the whole watch in a denial, because a node sees only the part of its range that is in one shard."""
        return PermissionDenied(f"{self._name} was denied: {error.why}", detail=error.detail)

    async def _call(self, command: Command) -> Reply:
        data = command.SerializeToString()
        timeout = self._timeout
        key = command.changes.key  # It is empty if the command reads a position or a page of the initial state.
        try:
            if key:
                # The part stays with this node, which will have its next changes in memory.
                reply, address = await self._caller.find_replica(data, key, timeout=timeout)
                self._addresses[key] = address
                self._shards[key] = reply.changes.header.shard
            elif command.snapshot.includes:
                reply = await self._caller.call(data, command.snapshot.ranges[0].start, write=False, timeout=timeout)
            else:
                first_key = command.range.key or command.snapshot.ranges[0].start
                reply = await self._caller.read(data, first_key, timeout=timeout, is_small=False)
        except OstrakaError as error:
            self._check_cluster()  # Another cluster may have rejected the position for a misleading reason.
            if isinstance(error, Compacted):
                raise _ChangesCompacted(error.why, detail=error.detail) from None
            raise
        self._cluster = self._cluster or self._caller.cluster
        self._check_cluster()
        return reply

    def _check_cluster(self) -> None:
        if self._cluster not in (0, self._caller.cluster):
            raise _ChangesCompacted(CLUSTER_REPLACED) from None

    async def _poll(self, command: Command, attempt: int) -> Reply | None:
        """Make one attempt of a `changes` request. Return None if it should be repeated."""
        request = command.changes
        key = request.key
        if key not in self._addresses:
            # A long poll cannot distinguish an idle node from an unusable one, but a request for no revisions can.
            probe = Command(changes=request)
            probe.changes.until = request.after
            probe.changes.from_key = b""
            await self._call(probe)
            self._recovered(key)

        self._check_cluster()
        data = command.SerializeToString()
        address = self._addresses[key]
        reply = await self._caller.long_poll(address, data, key, LONG_POLL_S, attempt, self._check_s)
        if reply is None:
            self._lost[key] = None
            self._on_interrupted()

        # Without an address, the part's next request looks for a better node first.
        if reply is None or not self._caller.router.is_good_for_reads(address, key):
            self._addresses.pop(key, None)
        return reply

    def _recovered(self, key: bytes) -> None:
        if self._lost:
            self._lost.pop(key, None)
        if key in self._failing:
            self._failing.remove(key)
            if not self._failing:
                _logger.warning("%s has resumed", self._name)
