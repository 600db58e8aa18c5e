"""The machine of a replica: its disk, its clock, and its successive incarnations."""

from random import Random

from tests.simulation.clock import Clock
from tests.simulation.faults import Fault
from tests.simulation.protocol.disk import Disk
from tests.simulation.protocol.driver import Life
from tests.simulation.protocol.machine import Packet, Snapshot
from tests.simulation.protocol.world import World
from tests.simulation.recorder import State


class Host:
    """A machine that starts when it is created. Each later incarnation recovers from the disk."""

    def __init__(self, me: int, world: World, base: int = 0) -> None:
        """Create a host. If its log is truncated through a slot `base`, it needs a snapshot."""
        self.me = me
        self.disk = Disk(world.watch.durable(me), Snapshot.empty(world.plan.members), base)
        self.clock = Clock(world.timeline)
        self._world = world
        self._random = world.plan.random(f"host {me}")
        self._lives = 0
        self._is_destroyed = False
        self.life: Life | None = None
        self.start()

    def start(self) -> None:
        """Start a new incarnation with its own random stream, unless one is running."""
        if self.life is None and not self._is_destroyed:
            self._lives += 1
            self._world.watch.trace.note(f"{self.me} starts, life {self._lives}")
            self._world.watch.trace.state(self.me, State.DOWN, False)
            self.life = Life(self.me, self._world, self.disk, self.clock, Random(self._random.random()), self._die)

    def crash(self) -> bool:
        """Stop immediately and lose all state in memory. Return whether the host was running."""
        if self.life is None:
            return False
        self.life.over = True
        self.life = None
        lost = self.disk.crash(self._world.plan.crash_loss, self._random)
        trace = self._world.watch.trace
        trace.note(f"{self.me} crashes, {lost} records lost")
        trace.state(self.me, State.DOWN, True)
        if lost:
            trace.count(Fault.POWER_LOSS)
        return True

    def destroy(self) -> None:
        """Stop and never start again."""
        self.crash()
        self._is_destroyed = True

    def update_peers(self) -> None:
        """Learn which hosts are admitted now. A host that is down learns it when it starts."""
        if self.life is not None:
            self.life.replica.set_peers(self._world.admitted)

    def receive(self, sender: int, message: Packet) -> None:
        """Deliver a message, or drop it if the host is down."""
        if self.life is not None:
            self.life.receive(sender, message)

    def _die(self) -> None:
        self.crash()
        self._world.timeline.after(self._random.uniform(0.05, 3.0), self.start)
