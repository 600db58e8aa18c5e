"""F28: operators move replicas, drain nodes and change the placement settings through the SDK."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from random import Random

from ostraka.errors import ChangeRejected, InvalidRequest, OutcomeUnknown, Retryable
from ostraka.v1.cluster_pb2 import ChangeResponse
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.stack.helpers.placement import request_voters
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.injectors.members import Operators, Request
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.simulator.host import Host
from tests.simulation.violation import Violation

WHOLE_MOVES = 0.2
"""The share of the moves that replace every voter, if there are enough nodes."""
PREFERENCES = 0.3
"""In a run with zones, the share of the moves during which another operator changes the preferred zones."""
RESUMED_WITHIN_S = 20.0


class PlacementOperators:
    """Chooses each request from the simulator's state. Like `Operators`, it does not wait for a good moment."""

    def __init__(self, scene: Scene, operators: Operators) -> None:
        self._scene = scene
        self._cluster = scene.cluster
        self._operators = operators
        self._moves: list[tuple[int, Host]] = []
        self._has_paused = False
        self.by_fault: Mapping[Fault, Injector] = {Fault.MOVE: self._move, Fault.DRAIN: self._maintain}

    async def resume(self) -> None:
        """Resume automatic placement if an operator may have paused it. Call this after the faults."""
        cluster, end = self._cluster, self._cluster.now + RESUMED_WITHIN_S
        while self._has_paused:
            if cluster.now > end:
                raise Violation("P14", f"at {cluster.now:.3f}: placement cannot be resumed")
            await cluster.sleep(0.2)
            if self._operators.has_sent_all:
                with suppress(ChangeRejected, OutcomeUnknown, Retryable):
                    await cluster.client().configure_placement(paused=False, wait=False, timeout=2.0)
                    self._has_paused = False

    def _move(self, random: Random) -> None:
        """Move a replica. Half of the moves return a shard to a node that it has recently left."""
        if self._scene.plan.zones and random.random() < PREFERENCES:
            self._prefer_leaders(random)

        if self._moves and random.random() < 0.5:
            shard, target = random.choice(self._moves[-3:])
        else:
            shard, target = self._scene.shard(random), None
        voters = self._cluster.voters(shard)
        others = [host for host in self._cluster.admitted if host not in voters]
        if not others:  # The factor stays high after an upgrade, or after a crash just after the cluster has formed.
            if len(voters) > 3:
                self._run("factor", partial(_set_factor, 3), random, Fault.DRAIN)
            return
        if len(others) >= len(voters) and random.random() < WHOLE_MOVES and self._operators.may_change:
            self._cluster.trace.count(
                "move of all voters", request_voters(self._cluster, shard, random.sample(others, len(voters)))
            )
            return
        source, target = random.choice(voters), target if target in others else random.choice(others)
        self._moves.append((shard, source))
        self._run("move", lambda client: client.move_replica(shard, source.name, target.name, wait=False), random)

    def _maintain(self, random: Random) -> None:
        """Drain or undrain a node, pause or resume placement, or change the replication factor."""
        name, seconds = self._scene.target(random).name, random.choice((1.0, 5.0))
        factor, paused = random.choice((3, 3, 5)), random.random() < 0.5
        requests: dict[str, Request] = {
            "drain": lambda client: client.drain_node(name, duration=seconds, wait=False),
            "undrain": lambda client: client.undrain_node(name),
            "pause": lambda client: client.configure_placement(paused=paused, wait=False),
            "factor": partial(_set_factor, factor),
        }
        (kind,) = random.choices(list(requests), (5, 1, 2, 2))
        self._has_paused |= kind == "pause" and paused
        self._run(kind, requests[kind], random, Fault.DRAIN)

    def _prefer_leaders(self, random: Random) -> None:
        """Prefer one or two zones for leaders, or clear the preference."""
        known = sorted({host.config.zone for host in self._cluster.nodes})
        zones = random.sample(known, min(len(known), random.choice((0, 1, 1, 2, 2))))
        self._run("prefer leaders", partial(_set_leader_zones, zones), random, Fault.DRAIN)

    def _run(self, kind: str, request: Request, random: Random, fault: Fault = Fault.MOVE) -> None:
        if self._operators.may_change:
            self._operators.run(kind, request, random, fault=fault)


async def _set_leader_zones(zones: list[str], client: SimulatedClient) -> ChangeResponse:
    try:
        return await client.prefer_leaders(zones, wait=False)
    except InvalidRequest as error:  # The nodes of a zone may all be pending or leaving.
        if "no active node is in zone" not in str(error):
            raise
        return await client.prefer_leaders([], wait=False)


async def _set_factor(factor: int, client: SimulatedClient) -> ChangeResponse:
    return await client.configure_placement(replicas=factor, allow_lower=True, wait=False)
