"""Combines all fault injectors of the `stack` tiers."""

from collections.abc import Mapping
from functools import partial
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.stack.injectors import replaced_leaders, slow_copies
from tests.simulation.stack.injectors.clients import ClientInjectors
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.injectors.disks import DiskInjectors
from tests.simulation.stack.injectors.members import Operators
from tests.simulation.stack.injectors.messages import MessageInjectors
from tests.simulation.stack.injectors.network import NetworkInjectors
from tests.simulation.stack.injectors.placement import PlacementOperators
from tests.simulation.stack.injectors.processes import ProcessInjectors
from tests.simulation.stack.injectors.splits import SplitInjectors
from tests.simulation.stack.injectors.upgrades import UpgradeInjectors
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.workloads.key_value import Load


class Injectors:
    """Maps each fault to its injector in `by_fault`. A fault ends after its duration, or immediately on `calm`."""

    def __init__(self, scene: Scene, load: Load) -> None:
        self._scene = scene
        self._network, self._processes = NetworkInjectors(scene), ProcessInjectors(scene)
        self._disks, self._clients = DiskInjectors(scene), ClientInjectors(scene, load)
        self._messages = MessageInjectors(scene)
        self.upgrades = UpgradeInjectors(scene)
        splits = SplitInjectors(scene)
        self.operators = Operators(scene, splits)
        self.placement = PlacementOperators(scene, self.operators)
        self.by_fault: Mapping[Fault, Injector] = {
            **self._network.by_fault,
            **self._processes.by_fault,
            **self._disks.by_fault,
            **self._clients.by_fault,
            **self.placement.by_fault,
            Fault.MALFORMED: self._malformed,
            Fault.OLDER_RELEASE: self.upgrades.strike,
            Fault.REPLACED_LEADER: partial(replaced_leaders.strike, scene),
            Fault.SLOW_COPY: partial(slow_copies.strike, scene),
            Fault.WITHHELD: self._messages.strike,
            Fault.MEMBERSHIP: self.operators.strike,
            Fault.SPLIT: splits.strike,
        }
        for host in scene.hosts:
            self._hook(host)
        scene.cluster.host_listeners.append(self._hook)
        scene.cluster.watch.membership.listeners.append(partial(scene.timeline.after, 0.0, scene.retire_lost))

    def calm(self) -> None:
        """End all faults, and start every host that is down unless its disk is lost."""
        self._network.calm()
        self._messages.withholder.calm()
        self._disks.calm()
        self._processes.calm()
        self._clients.calm()
        self.operators.calm()
        for host in self._scene.hosts:
            self._scene.start(host)

    def _hook(self, host: Host) -> None:
        host.on_end = partial(self._scene.ended, host)
        host.on_serve = partial(self._served, host)

    def _served(self, host: Host) -> None:
        self._scene.served(host)
        self._scene.timeline.after(0.0, partial(self._messages.withholder.tap, host))

    def _malformed(self, random: Random) -> None:
        """Corrupt a node's messages, or make a client send an invalid frame."""
        if random.random() < 0.5:
            self._network.garble(random)
        else:
            self._clients.send_junk(random)
