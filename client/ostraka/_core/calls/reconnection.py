"""Replaces the stream and the connection to an address when the node behind them is of no use.

A load balancer chooses a node for each connection or for each RPC, and leaves an open stream where it is. It also
answers pings itself, and may send a unary query to another node. Only a read on the stream tests the stream's node.

1. A check begins when a call at the address has failed or is overdue. It sends a probe on the current stream.
2. If the probe fails for any reason, the stream and its connection take no new calls. Their calls continue.
3. Those calls are abandoned only after a probe on a new stream has succeeded. While the whole cluster is unavailable,
   they stay where they are, and so keep their chance of a definite response.
4. Replacements back off, and stop when no call is waiting or failing.
5. A probe may be queued behind large messages. It waits for large requests, and is repeated while a response arrives.
6. While the whole cluster is slow or down (`suspension.py`), no check begins, and no stream is replaced.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from ostraka._core.calls.discovery import PROBE_TIMEOUT_S, PROBED_SHARDS_MAX, probe
from ostraka._core.calls.failover import SLOW_LINK_BYTES_PER_S
from ostraka._core.routing.router import Router
from ostraka._transport import Reconnectable
from ostraka._transport.connection import Connection, ConnectionPool
from ostraka._util.background import Background
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff

PAUSE_MAX_S: Final = 4.0
PAUSES: Final = Backoff(0.25, PAUSE_MAX_S, jitter=0.25)
"""The pause between two probes of one address. It doubles with each replacement that has not helped."""

_ABANDONED: Final = "the node behind this address could not serve calls"


class Reconnection:
    """Checks the streams at which calls fail or wait, and replaces those whose nodes cannot serve a read."""

    def __init__(
        self,
        router: Router,
        connections: ConnectionPool,
        transport: Reconnectable | None,
        clock: Clock,
        *,
        is_suspended: Callable[[], bool],
        opening_s: Callable[[str], float],
        has_credentials: bool,
    ) -> None:
        self._opening_s = opening_s
        self._router = router
        self._connections = connections
        self._transport = transport
        self._clock = clock
        self._is_suspended = is_suspended
        self._has_credentials = has_credentials
        self._is_due: dict[str, bool] = {}
        """For each address that is being checked, whether another check was requested since its last probe began."""
        self._background = Background()
        self._closed = False

    def check(self, address: str) -> None:
        """Test the stream to an address in the background, and replace it if its node is of no use."""
        if self._is_suspended():
            return
        if address not in self._is_due and not self._closed:
            self._background.start(self._check(address))
        self._is_due[address] = True

    async def close(self) -> None:
        """Cancel the checks, and start no new ones."""
        self._closed = True
        await self._background.cancel()

    async def _check(self, address: str) -> None:
        """Probe an address until no further check is requested, and the streams that were replaced have ended."""
        replaced: list[Connection] = []
        failed_replacements = 0
        try:
            while self._is_due[address] or replaced:
                self._is_due[address] = False
                connection = self._connections.to(address)
                partial_bytes_before = self._partial_bytes(address)
                if await self._can_serve(connection):
                    # Only now is there a better place for the old streams' calls, whose outcome becomes unknown.
                    await asyncio.gather(*(old.close(_ABANDONED) for old in replaced))
                    self._router.nodes.reached(address)
                    failed_replacements = 0
                elif self._may_replace(connection, partial_bytes_before):
                    self._replace(connection)
                    replaced.append(connection)

                await self._clock.sleep(PAUSES.pause_s(failed_replacements + 1, self._router.rng))
                if connection in replaced:
                    failed_replacements += 1
                replaced = [old for old in replaced if not old.ended]
        finally:
            del self._is_due[address]

    async def _can_serve(self, connection: Connection) -> bool:
        """Return whether the stream's node serves any shard. A healthy node is asked for only one."""
        first, *others = self._router.sample_keys(PROBED_SHARDS_MAX)
        began = self._clock.now()
        upload_s = connection.request_bytes // SLOW_LINK_BYTES_PER_S
        timeout = max(PROBE_TIMEOUT_S, self._opening_s(connection.address)) + upload_s

        async def serves(key: bytes) -> bool:
            error = await probe(connection, key, timeout, has_credentials=self._has_credentials)
            return error is None and not connection.was_rejected

        if await serves(first):
            return True

        # A node that responds may lack only the leader of the first shard.
        has_responded = self._connections.heard_at(connection.address) >= began
        if not has_responded:
            return False
        return any(await asyncio.gather(*map(serves, others)))

    def _may_replace(self, connection: Connection, partial_bytes_before: int) -> bool:
        """Return whether a new stream could help after a failed probe."""
        # If an incomplete message has grown during the probe, the probe's response may be queued behind it.
        partial_bytes = self._partial_bytes(connection.address)
        is_behind_large_response = partial_bytes != 0 and partial_bytes != partial_bytes_before
        return not (connection.is_connecting or is_behind_large_response or self._is_suspended())

    def _replace(self, connection: Connection) -> None:
        if self._transport is not None:
            self._transport.reconnect(connection.address)
        connection.retire()

    def _partial_bytes(self, address: str) -> int:
        return 0 if self._transport is None else self._transport.partial_bytes(address)
