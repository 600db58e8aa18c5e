"""F1, F4 to F8, F38: faults of links and messages. The plan's conditions cover the lasting forms of F1 to F3."""

from collections.abc import Iterable, Mapping
from itertools import pairwise
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.recorder import Link
from tests.simulation.stack.injectors.context import Scene, lasting


class NetworkInjectors:
    """The injectors of network faults, listed in `by_fault`."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._wires = scene.cluster.wires
        self.by_fault: Mapping[Fault, Injector] = {
            Fault.REPLAY: self._replay,
            Fault.PARTITION: self._partition,
            Fault.ASYMMETRIC: self._asymmetric,
            Fault.RING: self._ring,
            Fault.RESET: self._reset,
            Fault.FLICKER: self._flicker,
            Fault.CLOG: self._clog,
        }

    def calm(self) -> None:
        """End all partitions and message loss immediately."""
        self._wires.calm()

    def _replay(self, random: Random) -> None:
        self._wires.frames.replay(random.randint(1, 30))

    def _partition(self, random: Random) -> None:
        """Partition the target and up to half of the nodes from the rest. Each client is on a random side."""
        scene = self._scene
        others = random.sample(scene.numbers, random.randrange((len(scene.hosts) + 1) // 2))
        endpoints = [*scene.numbers, *(client.number for client in scene.cluster.clients)]
        side = {scene.target(random).number, *others}
        side.update(number for number in endpoints if number not in scene.numbers and random.random() < 0.5)
        links = ((a, b) for a in endpoints for b in endpoints if (a in side) != (b in side))
        self._cut(Fault.PARTITION, random, links)

    def _asymmetric(self, random: Random) -> None:
        """Block all outgoing or all incoming messages of one node."""
        mute, end = self._scene.target(random).number, random.randrange(2)
        self._cut(Fault.ASYMMETRIC, random, (link for link in self._scene.links() if link[end] == mute))

    def _ring(self, random: Random) -> None:
        """Connect each node only to its neighbors in a random ring. With three nodes, cut one link."""
        order = self._scene.numbers
        random.shuffle(order)
        near = {frozenset(pair) for pair in pairwise(order)}
        if len(order) > 3:
            near.add(frozenset((order[-1], order[0])))
        self._cut(Fault.RING, random, (link for link in self._scene.links() if frozenset(link) not in near))

    def _reset(self, random: Random) -> None:
        """Reset the connections of one or all of a running node's links, which sometimes stay down for a while."""
        target = self._scene.target(random).number
        links = [link for link in self._scene.links() if target in link]
        if links and random.random() < 0.7:
            links = [link := random.choice(links), link[::-1]]
        if self._wires.reset(links):
            self._scene.fired(Fault.RESET)
            if random.random() < 0.5:
                self._wires.cut(links, lasting(random))

    def _cut(self, fault: Fault, random: Random, links: Iterable[Link]) -> None:
        cut = tuple(links)
        if cut:
            self._scene.fired(fault)
            self._wires.cut(cut, lasting(random))

    def _flicker(self, random: Random) -> None:
        """Drop many of one node's outgoing messages, while its connections stay up."""
        flickering = self._scene.target(random).number
        links = [link for link in self._scene.links() if link[0] == flickering]
        self._wires.frames.flicker(links, self._scene.timeline.now + lasting(random))

    def _clog(self, random: Random) -> None:
        links = [link for link in self._scene.links() if random.random() < 0.4]
        if links:
            self._scene.fired(Fault.CLOG)
            self._wires.lines.clog(links, self._scene.timeline.now + lasting(random))

    def garble(self, random: Random) -> None:
        """Flip bits in the next messages between replicas."""
        self._wires.lines.garble(random.randint(1, 3), random)
