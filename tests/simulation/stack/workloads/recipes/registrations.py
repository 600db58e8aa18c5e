"""The workload of registrations.

R7  After the faults have ended, each key of an open registration belongs to exactly one of them, and has its latest
    value. The others report that the key is taken. No other key remains.
"""

from contextlib import suppress
from dataclasses import dataclass
from random import Random

from ostraka.aio import Registration
from ostraka.errors import OstrakaError
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.recipes.context import Scene

PREFIX = b"services/"
RETURNED_WITHIN_S = 60.0


@dataclass(eq=False)
class _Service:
    key: bytes
    value: bytes
    registration: Registration


class Registrations:
    """Registers, updates and closes one key for each client, and deletes those keys. Some clients share a key."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._services: dict[SimulatedClient, _Service] = {}
        self._starting: set[SimulatedClient] = set()
        scene.split_keys.append(PREFIX + b"2")

    async def step(self, client: SimulatedClient, random: Random) -> None:
        service = self._services.get(client)
        value = b"%d" % random.getrandbits(60)
        action = random.choice(("update", "update", "update", "delete", "revoke", "close", "wait", "wait"))
        if service is None:
            await self._register(client, PREFIX + b"%d" % random.randrange(5), value, random.choice((1.5, 4.0)))
        elif action == "update":
            service.value = value
            is_confirmed = await service.registration.update(value)
            self._scene.count("registration updated" if is_confirmed else "registration update deferred")
        elif action == "delete":
            await client.delete(service.key)
        elif action == "revoke":
            await client.lease(id=service.registration._held.id).revoke()
        elif action == "close":
            del self._services[client]
            await service.registration.close()

    async def finish(self) -> None:
        """Wait until the keys agree with the registrations, and then close those."""
        cluster = self._scene.cluster
        reader = cluster.client()
        end = cluster.now + RETURNED_WITHIN_S
        while problem := await reader.process.start(self._problem(reader)):
            if cluster.now > end:
                return self._scene.fail("R7", problem)
            await cluster.sleep(0.5)

        for client, service in self._services.items():
            if client.process.alive:
                await client.process.start(self._close(service))

    async def _register(self, client: SimulatedClient, key: bytes, value: bytes, ttl: float) -> None:
        if client not in self._starting:
            self._starting.add(client)
            try:
                self._services[client] = _Service(key, value, await client.register(key, value, ttl=ttl))
            finally:
                self._starting.remove(client)

    async def _close(self, service: _Service) -> None:
        with suppress(OstrakaError):
            await service.registration.close()

    async def _problem(self, reader: SimulatedClient) -> str | None:
        try:
            stored = [(each.key, each.value) async for each in reader.range(prefix=PREFIX)]
        except OstrakaError as error:
            return str(error)
        if any(client.process.alive for client in self._starting):
            return "a registration is still starting"

        running = [service for client, service in self._services.items() if self._scene.can_reach_a_node(client)]
        owned = sorted((each.key, each.value) for each in running if each.registration.registered)
        if stored != owned:
            return f"the cluster has {stored}, but the registrations report {owned}"
        for each in running:
            if not (each.registration.registered or (each.registration.taken and each.key in dict(stored))):
                return f"{each.key} has not returned"
        return None
