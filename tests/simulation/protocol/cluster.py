"""A complete run of the protocol tier: it injects the faults, heals them, and then checks liveness."""

from collections.abc import Callable

from tests.simulation.nemesis import Nemesis
from tests.simulation.network import Network
from tests.simulation.protocol.injectors import Injectors
from tests.simulation.protocol.load import Load
from tests.simulation.protocol.machine import Packet
from tests.simulation.protocol.membership import Membership
from tests.simulation.protocol.plan import ProtocolPlan
from tests.simulation.protocol.watch import Watch
from tests.simulation.protocol.world import World
from tests.simulation.recorder import Recorder
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace
from tests.simulation.violation import Violation

LEADER_WITHIN_ELECTION_TIMEOUTS = 10
COMMAND_WITHIN_S = 3.0
CATCH_UP_WITHIN_S = 20.0


class Cluster:
    """Assembles the components of a run."""

    def __init__(self, plan: ProtocolPlan, recorder: Recorder | None = None) -> None:
        self.plan = plan
        self.timeline = Timeline()
        self.trace = Trace(self.timeline, recorder)
        self.watch = Watch(self.trace, plan.members)
        self.network: Network[Packet] = Network(
            self.timeline, plan.random("network"), self.trace, plan.conditions, self._deliver
        )
        world = World(plan, self.timeline, self.watch, self.network.send, set(range(1, plan.members + 1)))
        self.membership = Membership(world)
        self.hosts = self.membership.hosts
        self._injectors = Injectors(world, self.network, self.membership)
        self._nemesis = Nemesis(plan, self.timeline, self.trace, self._injectors.by_fault)
        self._load = Load(plan, self.timeline, self.hosts)
        world.on_new_leader.append(self._load.read_everywhere)

    def live(self) -> None:
        """Inject faults for the duration of the plan, and then check P14."""
        self.timeline.run_until(self.plan.duration_s)
        self._nemesis.stop()
        self._injectors.calm()
        self.trace.note("- healed")
        self._require(
            "a leader serves",
            LEADER_WITHIN_ELECTION_TIMEOUTS * self.plan.config.election_timeout_s,
            self._serves,
        )
        self._load.add_periodic_requests(every_s=0.1)
        acknowledged, reads = self.watch.history.acknowledged, self.watch.history.read
        self._require(
            "a new command is acknowledged", COMMAND_WITHIN_S, lambda: self.watch.history.acknowledged > acknowledged
        )
        self._require("a new read completes", COMMAND_WITHIN_S, lambda: self.watch.history.read > reads)
        through = self.watch.agreement.chosen_through
        self._require("all replicas have caught up", CATCH_UP_WITHIN_S, lambda: self._caught_up(through))

    def _deliver(self, source: int, target: int, message: Packet) -> None:
        self.membership.by_id[target].receive(source, message)

    def _require(self, what: str, within_s: float, done: Callable[[], bool]) -> None:
        if not self.timeline.run_until(self.timeline.now + within_s, done):
            raise Violation(
                "P14", f"healed at {self.plan.duration_s:.3f}; timed out after {within_s:.1f} s waiting until {what}"
            )

    def _serves(self) -> bool:
        replicas = (host.life.replica for host in self.hosts if host.life is not None)
        return any(replica.serving and replica.epoch == self.watch.agreement.epoch.number for replica in replicas)

    def _caught_up(self, through: int) -> bool:
        return all(host.life is not None and host.life.state.slot >= through for host in self.hosts)
