"""Asking the cluster about itself, beside the calls: its members and layout when an answer did not fit what is known,
and whether ejected nodes are of use again. Nothing is asked while there are no calls."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Final

from ostraka._codec import SMALLEST_KEY
from ostraka._routing.router import Router
from ostraka.background import Background
from ostraka.clock import Clock
from ostraka.transport import MEMBERS, SHARDS, TransportError
from ostraka.transport.connection import ConnectionPool
from ostraka.transport.identity import OneCluster, OtherCluster
from ostraka.v1.cluster_pb2 import MembersRequest, ShardsRequest
from ostraka.v1.common_pb2 import DEADLINE, OVERLOADED, REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Command, Error
from ostraka.v1.kv_pb2 import GetRequest

REFRESH_TIMEOUT_S: Final = 1.0
REFRESH_PAUSE_S: Final = 0.2
"""Between two refreshes of the layout, however much goes wrong."""
PROBE_TIMEOUT_S: Final = 1.0
PROBED_SHARDS: Final = 8

_logger: Final = logging.getLogger("ostraka")


class Discovery:
    """One client's."""

    def __init__(self, router: Router, connections: ConnectionPool, transport: OneCluster, clock: Clock) -> None:
        self._router = router
        self._nodes = router.nodes
        self._connections = connections
        self._transport = transport
        self._clock = clock
        self._refresh: asyncio.Task[None] | None = None
        self._asked: asyncio.Future[None] | None = None
        self._background = Background()
        self._looked_for: set[str] = set()
        self._probed: set[str] = set()
        self._closed = False

    def go_on(self) -> None:
        """Ask what there is to ask now."""
        if self._closed:
            return
        if self._router.stale and (self._refresh is None or self._refresh.done()):
            self._refresh = self._background.start(self._refresh_router())
        if not self._nodes.all_are_well:
            while (address := self._nodes.to_probe(self._clock.now())) is not None:
                self._background.start(self._probe(address))

    def first_asking(self) -> asyncio.Future[None]:
        """Done once the nodes have been asked for members and layout; that is begun now, if it never was."""
        if self._asked is None:
            self._asked = asyncio.get_running_loop().create_future()
            self.go_on()
        return self._asked

    async def close(self) -> None:
        """Ask nothing more."""
        self._closed = True
        await self._background.cancel()

    async def _refresh_router(self) -> None:
        """Ask one node after the other for members and layout, until one answers."""
        asked = self.first_asking()
        if (replacement := await self._ask_for_layout()) is not None:
            await self._move_to(replacement)
            await self._ask_for_layout()
        if not asked.done():
            asked.set_result(None)
        await self._clock.sleep(REFRESH_PAUSE_S)

    async def _ask_for_layout(self) -> int | None:
        """Update the router from the first node that responds. Returns the id of another cluster if that has replaced
        this client's: no node of the own cluster responds, and most configured addresses belong to the other one."""
        others, is_alive = Counter[int](), False
        for address in self._nodes.each():
            try:
                members = await MEMBERS.call(self._transport, address, MembersRequest(), REFRESH_TIMEOUT_S)
                is_alive |= bool(members.header.cluster)
                shards = await SHARDS.call(self._transport, address, ShardsRequest(), REFRESH_TIMEOUT_S)
            except OtherCluster as other:
                others[other.cluster] += address in self._nodes.seeds
            except TransportError:
                continue
            else:
                self._router.update(members.members, shards.shards, shards.layout)
                self._find_weighted()
                return None
        majority = (cluster for cluster, count in others.items() if 2 * count > len(self._nodes.seeds))
        return None if is_alive else next(majority, None)

    async def _move_to(self, cluster: int) -> None:
        text = "cluster %016x has replaced cluster %016x at the configured endpoints; the client now uses the new one"
        _logger.warning(text, cluster, self._transport.cluster)
        self._transport.cluster = cluster
        self._router.forget_cluster()
        await self._connections.close()

    def _find_weighted(self) -> None:
        """Learn which nodes are at the addresses that were given weights, where members advertise others."""
        for address in set(self._nodes.unnamed) - self._looked_for:
            self._looked_for.add(address)
            self._background.start(self._name(address))

    async def _name(self, address: str) -> None:
        try:
            members = await MEMBERS.call(self._transport, address, MembersRequest(), REFRESH_TIMEOUT_S)
            self._nodes.named(address, members.header.node)
        except TransportError:
            self._looked_for.discard(address)  # until the next refresh

    def probe(self, address: str) -> None:
        """See whether a node that is silent, or lacks a leader, is of any use: it is ejected if not."""
        if address not in self._probed and not self._closed:
            self._probed.add(address)
            task = self._background.start(self._probe(address))
            task.add_done_callback(lambda _: self._probed.discard(address))

    async def _probe(self, address: str) -> None:
        """Have a node read something, as any replica can. One shard is enough: others may have no leader anywhere."""
        keys = self._router.keys_of_some(PROBED_SHARDS)
        found = await asyncio.gather(*(self._read(address, key or SMALLEST_KEY) for key in keys))
        errors = [error for error in found if error is not None]
        if len(errors) == len(keys):
            reachable = errors[0].detail.reason not in (REASON_UNSPECIFIED, DEADLINE)
            self._nodes.eject(address, self._clock.now(), errors[0].message, reachable=reachable)

    async def _read(self, address: str, key: bytes) -> Error | None:
        command = Command(get=GetRequest(key=key)).SerializeToString()
        reply = await self._connections.to(address).call(command, PROBE_TIMEOUT_S, elsewhere=True)
        if not reply.HasField("get") and reply.error.detail.reason != OVERLOADED:
            return reply.error
        self._nodes.reached(address)
        return None
