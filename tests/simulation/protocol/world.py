"""The state that all replicas of a run share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from tests.simulation.protocol.machine import Packet
from tests.simulation.protocol.plan import ProtocolPlan
from tests.simulation.protocol.watch import Watch
from tests.simulation.timeline import Timeline


@dataclass(frozen=True, slots=True)
class World:
    """The environment that is passed to every component of a run."""

    plan: ProtocolPlan
    timeline: Timeline
    watch: Watch
    transmit: Callable[[int, int, Packet], None]
    """Sends (source, target, message) over the network."""
    admitted: set[int]
    """The IDs of the hosts that exist. Each host learns of a change with its own delay."""
    on_new_leader: list[Callable[[], None]] = field(default_factory=list)
    """Called when a replica wins an election, and again when it acknowledges its first write."""
