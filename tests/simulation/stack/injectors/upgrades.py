"""F34: upgrades and rolls back the nodes of a mixed-release cluster one by one, until the upgrade is finished."""

from random import Random

from tests.simulation.faults import Fault
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.host import Host

SETTLED_S = 6.0
"""The minimum time between a rollback and finishing the upgrade.

Until then, peers may still rely on an old connection that reports the newer release. An operator who does both
concurrently must reinstall the newer release.
"""


class UpgradeInjectors:
    """Simulates the operators of an upgrade. They roll no node back once the upgrade is being finished."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._back_at = -SETTLED_S
        self._final = False

    def strike(self, random: Random) -> None:
        """Upgrade one more node or, less often, roll one back or try to finish the upgrade."""
        kind = random.random()
        if kind < 0.3:
            self._finish(random)
        else:
            self._replace(random, back=kind > 0.85 and not self._final)

    def complete(self) -> None:
        """Upgrade every node."""
        for host in self._scene.hosts:
            host.older_release = False
            if host.life is not None and host.life.older_release:
                host.kill()

    def _replace(self, random: Random, *, back: bool) -> None:
        hosts = [host for host in self._scene.hosts if self._scene.may_end(host) and host.older_release != back]
        hosts = [host for host in hosts if host in self._scene.cluster.admitted]
        if not hosts:
            return
        host = random.choice(hosts)
        host.older_release = back
        self._scene.fired(Fault.OLDER_RELEASE)
        if back:
            self._back_at = self._scene.cluster.now
        if random.random() < 0.5:
            self._scene.down(host, random)
        else:
            host.up.node.stop()

    def _finish(self, random: Random) -> None:
        """Try to finish the upgrade at an arbitrary time. This is rejected while a node is missing."""
        hosts = [host for host in self._scene.hosts if _can_finish_upgrade(host)]
        if not hosts or self._scene.cluster.now < self._back_at + SETTLED_S:
            return
        host = random.choice(hosts)
        upgrade, process = host.up.serving.control.upgrade, host.process
        assert process is not None
        if upgrade.obstacles:
            self._scene.cluster.trace.count("upgrade refused")
            return
        self._final = True
        process.start(upgrade.finish(process.clock.now() + 2.0))


def _can_finish_upgrade(host: Host) -> bool:
    return host.serves and not host.up.older_release and host.process is not None and not host.process.paused
