"""The workload of the barrier.

R5  Each round has exactly N parties, all of which arrived before the first one passed. A party whose outcome is unknown
    may count for one round, and a party that timed out or was cancelled counts for none. Tokens increase.
"""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from ostraka._protocol.recipe_names import recipe_prefix
from ostraka.errors import OstrakaError, OutcomeUnknown
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.recipes.context import Scene

WAITS_S = 0.0, 0.3, 1.0, 3.0, None
FINISHED_WITHIN_S = 60.0


@dataclass(eq=False)
class _Party:
    client: SimulatedClient
    arrived_at: float
    is_waiting: bool = True
    is_unknown: bool = True


class Barriers:
    """Waits at a barrier of 2 or 3 parties."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._size = scene.plan.random("parties").choice((2, 3))
        self._parties: list[_Party] = []
        self._rounds: defaultdict[int, list[_Party]] = defaultdict(list)
        self._opened_at: dict[int, float] = {}
        """The time at which the first party of each round passed."""
        scene.split_keys += [recipe_prefix("barrier", "a") + each for each in (b"line/8", b"passed/", b"tickets")]

    async def step(self, client: SimulatedClient, random: Random) -> None:
        await self._wait(client, random, random.choice(WAITS_S))

    async def finish(self) -> None:
        """Supply parties until no party is waiting, and check that every round was complete."""
        cluster, random = self._scene.cluster, self._scene.plan.random("last parties")
        clients, end = [cluster.client() for _ in range(self._size - 1)], cluster.now + FINISHED_WITHIN_S
        while any(each.is_waiting and each.client.process.alive for each in self._parties) and cluster.now < end:
            for task in [client.process.start(self._fill(client, random)) for client in clients]:
                await task
        unknown = [each.arrived_at for each in self._parties if each.is_unknown]
        for token, opened_at in self._opened_at.items():
            for _ in range(self._size - len(self._rounds[token])):
                if not unknown or unknown.pop(0) > opened_at:
                    self._scene.fail("R5", f"round {token} had only {len(self._rounds[token])} of {self._size} parties")

    async def _fill(self, client: SimulatedClient, random: Random) -> None:
        with suppress(OstrakaError):
            await self._wait(client, random, 1.0)

    async def _wait(self, client: SimulatedClient, random: Random, timeout: float | None) -> None:
        scene, clock = self._scene, client.process.clock
        barrier = client.barrier("a", self._size, ttl=random.choice((0.7, 3.0)))
        party, highest = _Party(client, scene.cluster.now), max(self._opened_at, default=0)
        self._parties.append(party)
        if random.random() < 0.15:
            clock.call_at(clock.now() + random.expovariate(3), barrier.cancel)
        try:
            token = await barrier.wait(timeout)
        except OstrakaError as error:
            party.is_unknown = isinstance(error, OutcomeUnknown)
            raise
        except TimeoutError:
            party.is_unknown = False
            return scene.count("barrier timed out")
        finally:
            party.is_waiting = False
        party.is_unknown = False
        self._opened_at.setdefault(token, scene.cluster.now)
        self._rounds[token].append(party)
        if token <= highest or len(self._rounds[token]) > self._size:
            scene.fail("R5", f"round {token} has {len(self._rounds[token])} parties, one of them after round {highest}")
        return scene.count("barrier passed")
