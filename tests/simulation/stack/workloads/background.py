"""A background workload for scripted tests. It records every call and checks the history at the end."""

import asyncio
from random import Random
from types import TracebackType
from typing import Self

from ostraka.aio import Client
from ostraka.checking import History, Kind, Operation, Outcome, check_linearizable, lost_writes
from tests.recorded_calls import read, record_call
from tests.simulation.stack.simulator.cluster import Cluster

CALLERS = 8
KEYS = 6
TIMEOUT_S = 5.0
"""The client's timeout for each call."""
THINK_S = 0.02
"""The mean time between a response and the next request."""

PUTS, GETS, DELETES = 50, 40, 10  # percent


class Load:
    """Runs callers within its context. On exit, it waits until every caller's last call has ended."""

    def __init__(self, cluster: Cluster, *clients: Client, callers: int = CALLERS) -> None:
        """Assign `clients` to the callers round-robin. The default is one client that knows every node."""
        self.history = History(lambda: cluster.now)
        self._cluster = cluster
        self._clients = clients or (cluster.client(),)
        self._callers = callers
        self._running = True
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._call(caller)) for caller in range(self._callers)]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._running = False
        await asyncio.gather(*self._tasks)

    @property
    def writes(self) -> list[Operation]:
        """The writes that have been acknowledged so far."""
        return [o for o in self.history.operations() if o.kind is not Kind.GET and o.outcome is Outcome.OK]

    async def check(self) -> None:
        """Check after the load that no acknowledged write is lost, replicas agree, and the history is linearizable."""
        final: dict[bytes, bytes | None] = {}
        for number in range(KEYS):
            key = f"key {number}".encode()
            final[key] = await read(self._clients[0], self.history, self._callers, key)
        await self._cluster.until_caught_up()
        operations = self.history.operations()
        assert lost_writes(operations, final) == []
        verdict = check_linearizable(operations)
        assert verdict.ok, str(verdict)
        # A forwarded request that its client has abandoned may run on the other node until its deadline.
        alive = self._cluster.alive
        await self._cluster.until(lambda: all(node.up.gateway.in_flight == 0 for node in alive), TIMEOUT_S)

    async def _call(self, caller: int) -> None:
        random = Random(f"caller {caller} {self._cluster.random.random()}")
        client = self._clients[caller % len(self._clients)]
        number = 0
        while self._running:
            number += 1
            key = f"key {random.randrange(KEYS)}".encode()
            kind = random.choices((Kind.PUT, Kind.GET, Kind.DELETE), (PUTS, GETS, DELETES))[0]
            value = f"{caller}:{number}".encode()
            await record_call(client, self.history, caller, kind, key, value)
            await self._cluster.sleep(random.expovariate(1 / THINK_S))
