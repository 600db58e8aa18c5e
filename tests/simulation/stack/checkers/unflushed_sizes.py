"""The sizes of the unflushed changes, which a replica updates where they change, equal the recomputed ones."""

from ostraka_server.replica.shard import applier
from ostraka_server.replica.shard.group import Group
from tests.simulation.violation import Violation


def check_unflushed_sizes(node: str, group: Group) -> None:
    """Check the values on which back-pressure and flushing depend. A stale one would only shift their timing."""
    if not group.has_state:  # A lost machine may have stopped within a step.
        return

    machine = group.machine
    layers = machine._layers
    delete_bytes = machine.lessor.deleter.flushing_bytes(applier.UNFLUSHED_DELETES_MAX)
    kept = machine.unflushed_bytes, machine.unflushed_deletes, group.applier.budgeted_bytes
    recomputed = layers.size_bytes, layers.large_deletes, layers.size_bytes - delete_bytes
    if kept != recomputed:
        raise Violation("G4", f"{node}, group {group.id}: the unflushed sizes are {recomputed}, but it has {kept}")
